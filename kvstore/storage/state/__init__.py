"""The data of all shards: memtables on top of one LMDB environment.

Read first: store (the entry point), tables and memtable (reads), flush_job and jobs (the writer thread), chunks and
snapshot_reader (snapshots), long_keys (keys over LMDB's limit), block_gc (history), interval_counts (counting),
empty_ranges (skipping tombstones).

Invariant: reads see the memtables and LMDB as one consistent view.
Invariant: a flush is atomic across all shards.
Invariant: a range is marked incomplete on disk while it is installed or destroyed.
"""

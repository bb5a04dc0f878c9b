"""A node's disk: the Raft logs of all groups (`log`) and the data of all shards (`state`).

Read `protocol` first (the contract), then `writer` (group commit). `keys` and `records` define the disk format, and
`inventory` proves what is absent from it. jepsen/memory runs the stores without a disk. See docs/internals/storage.md.

Invariant: a write is reported durable only after fsync returns. A failed commit stops the process.
Invariant: every record has a checksum that covers its key and is verified before use.
Invariant: files contain what was stored, and no other part of the process's memory.
Invariant: an acknowledgement waits for one journal write; LMDB is updated later in large transactions.
Invariant: write transactions belong to the writer threads. The loop writes only at startup and for the node identity.
"""

"""Divides a node's memory and event loop time among keyspaces, so that one caller cannot starve the others.

Read first, for memory: pool (the rule for one resource), account (pools lend to each other), memory (every size).
For time: long_work (slices), then fair_queue. waiting_reads, stalled_readers and tls_buffers act when a pool is full.

Invariant: code that holds more than 64 KiB for a caller takes it from a pool, and waits for no more meanwhile.
"""

"""Compares kvstore with etcd, ZooKeeper and Redis on one machine: `make bench`.

Read turns.py first (what is measured, in which order), then store.py (the interface of a store) and one implementation.
wire.py and native.py generate load; results.py defines the JSON; page.py and plot.py render it.

Invariants:
- In each round, every store gets the same load in turn. A reported ratio is the median of the per-round ratios.
- All stores share one disk and fsync before they respond. Each has three nodes, except Redis and LMDB.
- Every child process is stopped by its id, and the kernel kills it if this process dies first.
- A store that is not installed is reported and skipped, never downloaded.
"""

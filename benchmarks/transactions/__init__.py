"""Benchmarks of transactions, snapshots, locks and leases. docs/benchmarks.md describes the method."""

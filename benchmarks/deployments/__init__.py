"""Throughput with many shards, many clients, a lone caller and many processes. See docs/benchmarks.md."""

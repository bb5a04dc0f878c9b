"""Benchmarks of the etcd API, beside etcd. `move` and `idle` are commands of their own."""

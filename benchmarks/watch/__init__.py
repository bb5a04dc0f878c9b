"""Benchmarks of watch, history and TTL. docs/benchmarks.md describes the method.

`delivery` runs the same code against both `stores`. `retention` measures kvstore alone.
"""

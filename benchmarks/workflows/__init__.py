"""Durable workflows beside Temporal and DBOS, and the cost of sleeping runs. See docs/benchmarks.md."""

"""Runs the order saga of examples/saga.py under faults: `python -m jepsen.saga`.

Read first: orders (the workload and its expected effects), then trace (which steps ran, and when).
jobs and limits run beside the orders, and check concurrency and rate limits.
checkout and incidents do too, and check that bugs, cancellations, outages and forks leave nothing half undone.
processes injects faults into real processes. The test suite runs the same checks on `jepsen.simulate`.

Invariant: expected results follow from the order numbers alone, never from the library's journal.
"""

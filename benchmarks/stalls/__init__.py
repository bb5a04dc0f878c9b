"""Finds what blocks a node's event loop, under a mixed workload on real processes.

Read watch.py first (the monitor inside each node), then node.py, work.py (the workloads) and report.py.

Invariants:
- A monitored node is an unmodified `kvstore serve`, plus one timer and one mostly idle thread.
- Time spent waiting for a CPU is reported separately: on a shared machine it causes most stalls.
"""

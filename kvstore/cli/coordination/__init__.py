"""kvctl's commands for leases, locks, queues and workflows.

Read first: lock, then job for how its command is guarded.
"""

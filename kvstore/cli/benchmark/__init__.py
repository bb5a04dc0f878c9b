"""`kvctl bench` and its load generator.

Read first: load, then generator (one process's share) and processes.
"""

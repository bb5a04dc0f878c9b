"""Switches and fails over between two real clusters, under faults: `python -m jepsen sites`.

Read first: ledger (the workload and its checks), then campaign. site runs one cluster's processes.

Invariant: what a promoted cluster must hold follows from the clients' own records, and from the archive's files.
"""

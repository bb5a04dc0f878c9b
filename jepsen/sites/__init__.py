"""Switches and fails over between two real clusters, under faults: `python -m jepsen sites`.

Read first: rounds (what happens), then campaign (the operator). The checks are in ledger (a promoted cluster's records)
and witnesses (who serves, and what a standby holds). stored reads the archive, and site runs one cluster's processes.

Invariant: what a cluster must hold follows from the clients' own records, and from the archive's files.
"""

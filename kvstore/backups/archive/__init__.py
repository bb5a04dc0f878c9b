"""Continuous backup: an archive holds a base of each keyspace, and the changes between consecutive cuts.

Read first: docs/archive.md, then cuts (the files), catalog and audit (reading), ownership (who may write),
opening, history, and then follower and guest (writing), merge and retention.

Invariant: a manifest is created only if absent, after its pieces, and is never changed.
Invariant: this package reaches the cluster only through `cluster.Cluster`, so the follower runs in simulation.

A change to the files must make older readers refuse them, and needs a new golden archive in tests/backups/archive.
"""

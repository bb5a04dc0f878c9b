"""An operator's access to a cluster, over REST. kvctl, backups, archive followers and restores use it.

Read first: rest, failure, then rest_cluster (snapshots and their pieces).

Invariant: nothing here or in the packages that build on it prints. They report through `reporting`.
"""

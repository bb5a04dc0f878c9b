"""An operator's access to a cluster, over REST. kvctl, backups, archive followers and restores use it.

Read first: rest, failure, then reporting.

Invariant: nothing here or in the packages that build on it prints. They report through `reporting`.
"""

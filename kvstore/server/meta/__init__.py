"""The cluster's own records: members, keyspaces, settings, drain flags, id counters, archives and the cluster version.

They are ordinary keys in the system keyspace, whose only shard is the meta group (shard 1), so they are replicated,
flushed and snapshotted like user data. This package reads them and builds mutations; admin/ commits those.

Read members first, then bootstrap (how a cluster starts), keyspaces and desired_state.

Invariant: names and ids are allocated by compare-and-set, and an id is never reused.
Invariant: the records define membership; gossip only provides hints about liveness.
"""

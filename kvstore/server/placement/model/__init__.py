"""The placement driver's model of the cluster. Pure: no clock and no I/O.

Read observed (nodes and shards), operators (plans and their steps) and view (indexes over both) first. Schedulers build
plans with moves, and choose nodes with filters and shares. founders places a new keyspace's first shard.

Invariant: the view counts running plans as if they had completed.
Invariant: every plan must pass `safety.danger` before it starts.
"""

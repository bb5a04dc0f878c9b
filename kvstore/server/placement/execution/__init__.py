"""Executes placement plans.

Read controller first: it tracks operators on the meta leader. replica_change, shard_split (with split_point) and
shard_merge each run one step on the leader of the shard concerned.

Invariant: a step may be interrupted or repeated at any point. Epoch checks reject a step that has become stale.
"""

"""Finds damage to a node's files, and repairs the replicas that it affects.

Read first: replica/condition, then repair and scrub.

Damage is found by a read, by apply or by the scrub, which reads both files in the background. Each of them reports an
event to the replica, whose condition follows from one table (replica/condition). repair.py then takes these steps:

    1. The scrub checks both files in full. If a page is damaged, the node restarts and rewrites the file (storage).
    2. The replica transfers its leadership, and asks the leader, which reads its own copy to the end.
    3. The replica drops its data and receives a snapshot. It votes again once it has caught up (replica/healing).

A shard's only voter takes none of them. `DiskHealth` (base/damage) keeps the findings for operators across restarts.

Files that are intact but old show in Raft: a leader counts on entries that are gone (rollback.py), or contradicts
entries that are committed here. Then the replica has diverged, and the whole node is replaced (node/replacement).
"""

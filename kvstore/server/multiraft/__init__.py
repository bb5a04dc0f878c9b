"""All Raft groups of a node, sharing one Ready loop, one log transaction and one message batch per peer.

Read core.py and driver.py first; kvstore/server/replica covers a single group. The other modules, by topic:

    replicas      lifecycle, replica_factory, ranges, split_apply, merge_apply, snapshots, keyspace_purge
    reads         the subpackage reads/
    writes        pacing, paused_work, batch_gate, upkeep, result_trim, lease_memory
    elections     campaigns, hibernation, liveness
    messages      outbox, peer_set, commit_piggyback, version_evidence
    storage       flush, defrag, backup, backup_source, hashes
    damage        scrub, file_watch, repair, rollback
    faults        fail_stop; health, with probation, round_trips and abdication
    reports       gauges, following

Damage is found by a read, by apply or by the scrub, which reads both files in the background. Each of them reports an
event to the replica, whose condition follows from one table (replica/condition). repair.py then takes these steps:

    1. The scrub checks both files in full. If a page is damaged, the node restarts and rewrites the file (storage).
    2. The replica transfers its leadership, and asks the leader, which reads its own copy to the end.
    3. The replica drops its data and receives a snapshot. It votes again once it has caught up (replica/healing).

A shard's only voter takes none of them. `DiskHealth` (base/damage) keeps the findings for operators across restarts.

Files that are intact but old show in Raft: a leader counts on entries that are gone (rollback.py), or contradicts
entries that are committed here. Then the replica has diverged, and the whole node is replaced (node/replacement).

Invariant: an iteration is synchronous; nothing awaits in the middle of a state change.
Invariant: messages that promise durability (`Ready.after_append`) are sent only after the log write completes.
Invariant: a flush contains only entries that are durable in the local log, and a log is compacted only up to a flush.

Before reordering `HostDriver._iterate`, read the contract in raft/__init__.py. Afterwards, run tests/crash.
"""

"""All Raft groups of a node, sharing one Ready loop, one log transaction and one message batch per peer.

Read first: core (the decisions), then driver (their I/O). replica/ covers a single group. The rest, by topic:

    replicas      lifecycle, replica_factory, ranges, split_apply, merge_apply, snapshots, keyspace_purge
    writes        pacing, paused_work, batch_gate, upkeep, result_trim, lease_memory
    elections     campaigns, hibernation, liveness
    messages      outbox, peer_set, commit_piggyback
    storage       flush, defrag, hashes
    other         fail_stop, gauges, store_time
    reads/        confirms linearizable reads
    health/       moves leaders away from an unhealthy node
    damage/       finds and repairs damaged or outdated files
    backup/       reads a shard for a backup

Invariant: an iteration is synchronous; nothing awaits in the middle of a state change.
Invariant: messages that promise durability (`Ready.after_append`) are sent only after the log write completes.
Invariant: a flush contains only entries that are durable in the local log, and a log is compacted only up to a flush.

Before reordering `MultiRaft._iterate`, read the contract in raft/__init__.py. Afterwards, run tests/crash.
"""

"""One Raft group on this node: its Raft core, shard state and waiting requests. multiraft/ drives all groups.

Read replica.py first. Imports go from a line of this table to earlier lines, and never to multiraft/:

    admission, backlog                           what work costs, and how much of it may wait
    requests, proposals, read_queue              requests and the queues in which they wait
    condition, healing                           what a damaged replica still does, and when it votes again
    losses                                       how a shard's only copy continues without a damaged record
    environment, apply_queue, bulk_reads, ...    node-wide services and self-contained rules
    replica                                      accepts writes, produces Readys
    read_path                                    accepts and serves a replica's reads
    splits, merges, apply                        apply committed entries to a replica

Invariant: state changes are synchronous; nothing awaits in the middle of one.
Invariant: a write succeeds only when its committed entry is applied, so it is durable on a majority.
Invariant: no component refers back to its Replica. A removed replica is freed by reference counting, without a garbage
           collector pause.
"""

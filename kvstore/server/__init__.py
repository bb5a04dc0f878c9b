"""The components of a node. kvstore/node builds one from them, and cli/server runs it.

Each line imports only lines below it. A request enters at the top.

    api         the front ends: REST, the client stream, the etcd API and the dashboard
    service     their one entry: authorization, rate limits, watches and two-phase commit
    admin       administrative operations, and what a node reports about itself
    router      from a key to its shard, and to that shard's leader
    recovery    offline recovery from a lost majority
    placement   the placement driver: where replicas go, and when shards split or merge
    quotas      each keyspace's usage, and which writes pass a full quota
    meta        the cluster's own records: members, keyspaces, settings and credentials
    multiraft   all Raft groups of this node, in one Ready loop
    replica     one Raft group
    state       a shard's deterministic state machine
    gossip      failure detection and leader hints
    transport   Raft messages and snapshots between peers
    config      a node's settings, secrets and protections
    resources   its memory and event loop time, divided among keyspaces
    metrics     its Prometheus metrics

Read first: "One write" in docs/internals/architecture.md, then service/service, replica/replica and state/shard.

Invariant: nothing here imports the client or the backup programs, and they import nothing from here.
"""

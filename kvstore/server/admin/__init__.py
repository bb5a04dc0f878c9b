"""Administrative operations, the distribution of the policy and of usage reports, and cluster observation.

Read first: peers/calls, which declares every operation between nodes. Then node_admin, the entry point, which routes
each one to the node that must run it.

    peers/                   how an operation reaches another node
    members/                 joining, removing and replacing members
    monitoring/              status, readiness, statistics and the event log
    shards                   shards, merges, placement, consistency/
    keyspaces                keyspaces, keyspace_deletion, keyspace_lookups; their limits in tenants, tenant_reports
    the whole cluster        policy, credentials, store_time, archives, sites
    notices to leaders       retention, renewal_backlog

To add an administrative operation, declare it in peers/calls, list its handler in a module's `handlers`, and pin its
encoded form in tests/server/admin/test_calls.py.

Invariant: any node accepts any administrative request. A handler runs on the responsible node or raises KVError.
"""

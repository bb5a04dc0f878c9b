"""Administrative operations, the distribution of the policy, keyspace usage, and cluster observation.

Read calls first: it declares every operation between nodes. Then node_admin, the entry point, which routes each one to
the node that must run it. rpc validates and dispatches calls, and peer_api carries them over HTTP.

Members: membership, member_requests, replacement, duplicates. Shards: shards, merges, placement, consistency/.
Keyspaces: keyspaces, keyspace_deletion; their limits and usage in tenants, tenant_reports, tenant_usage.
Policy: policy, credentials. Notices to shard leaders: retention, renewal_backlog.
Monitoring: status, health, disk_report, observation, event_log, archives.

To add an operation, declare it in calls, list its handler in a module's `handlers`, and pin its encoded form in
tests/server/admin/test_calls.py.

Invariant: any node accepts any administrative request. A handler runs on the responsible node or raises KVError.
"""

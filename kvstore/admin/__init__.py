"""Administrative operations, cluster observation and the event log.

Read node_admin first: it is the entry point, and routes each operation to the leader that must run it. The operations
are in status, membership, shards (with splits and merges), keyspaces, placement, defrag and consistency/. observation
and event_log feed the dashboard. peer_api is the HTTP client for requests between nodes.

Invariant: any node accepts any operation. A `_*_here` handler runs on the responsible node or raises NotLeader.
Invariant: the keys of each `operations` table, and the handlers' argument names, are part of the peer API. Older nodes
           reject arguments that they do not know.
"""

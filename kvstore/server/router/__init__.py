"""Routes a key to its shard and a frame to that shard's leader.

Read first: router, then shard_map (the routing table), local (a replica on this node) and forward (another node).

Invariant: a request gets one response, within its deadline, and is forwarded at most one hop.
"""

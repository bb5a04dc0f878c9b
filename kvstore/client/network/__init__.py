"""The client's view of the cluster: its nodes, the link to each, and the routes.

Read first: connections (what keyspaces have in common), link (one connection), nodes (which node to ask), route_keeper
(which node leads a key).

A link runs the connection and hands each reply to one of its parts, none of which knows the link:

    dialling       the handshake, and the backoff after failures
    outbox         frames on their way to the socket
    flights        a keyspace's operations that await their results (see dispatch/share.py)
    watch_table    open watches
    route_asks     requests for routes that await their answer
    silence        pings, and when to give a connection up
    frame_limits   how much a frame may carry
    node_clock     the node's time

Invariant: anyone may read a part's public attributes, and only its own methods change them.
"""

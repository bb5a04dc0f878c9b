"""A node's front ends: REST (rest/), the client stream (stream/) and the dashboard (dashboard/) on one port, and the
etcd API (etcd/) on its own. They share the HTTP server in http/.

Read first: routes (every route), app (assembly), middleware (error handling), access (who may call what).

Invariant: this package only translates requests into operations, which are executed behind service/protocol.
Invariant: bad input ends in a typed error or a closed connection, in bounded time and memory, without affecting other
           clients.
Invariant: an AssertionError or StorageFault reaches the node's `fatal` hook and never becomes a response.

A new route is a handler and a row in routes. A new error code goes in base/errors.
"""

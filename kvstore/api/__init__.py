"""A node's HTTP server: REST (rest/), the client stream (stream/) and the dashboard (dashboard/) on one port.

Read first: app (the route table), middleware (error handling), server and connection (connection limits).

Invariant: this package only translates requests into operations, which are executed behind service/protocol.
Invariant: bad input ends in a typed error or a closed connection, in bounded time and memory, without affecting other
           clients.
Invariant: an AssertionError or StorageFault reaches the node's `fatal` hook and never becomes a response.

A new route goes in app, rest/openapi and docs/http.md; tests compare them. A new error code goes in base/errors.
"""

"""The etcd v3 API, over gRPC and as JSON. It needs the `etcd` extra.

Read `rpc` first: it is the interface between the two transports and the modules that implement etcd's services.
Large responses follow `ranges`, `ordering` and `composed`; `request_fields` bounds what a request can expand to.

Invariant: this package keeps no replicated state. Requests become operations of `service/`, which authorizes them.
"""

"""Carries the etcd API's RPCs: HTTP/2 and gRPC, and the JSON gateway.

Read first: listener, then grpc_server or gateway.
"""

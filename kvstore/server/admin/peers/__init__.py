"""Carries administrative operations from one node to another. Raft's messages use transport/ instead.

Read first: calls (the declarations), rpc (validation and dispatch), peer_api (HTTP).
"""

"""Stand-ins for a node's disk and peer connections, on which the simulations run the real stores and Raft groups.

Read first: stores, then transport. tests/storage/conformance and tests/server/transport/test_conformance.py hold them
to the same contracts as LMDB and WebSockets. bucket stands in for the location of an archive.
"""

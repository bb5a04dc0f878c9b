"""The peer transport: Raft messages, crash detection and snapshot streams.

Read first: protocol (the contract), frames (encoding), hello (handshake), connection (one link), peer_link (all links),
snapshot_stream. jepsen/memory/transport implements the contract without sockets. See docs/internals/peers.md.

Invariant: messages may be lost, but arrive in order within one connection.
Invariant: every queue, table and task count has a bound in `settings`, and every wait on a peer has a timeout.

To change a frame or the handshake, append fields with defaults or raise base/limits.PEER_PROTOCOL. The golden bytes in
tests/server/transport/test_frames.py must still pass.
"""

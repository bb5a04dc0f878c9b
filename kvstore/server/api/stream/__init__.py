"""The server side of the client stream (docs/internals/protocol.md).

Read first: session (the protocol, without I/O), then socket (its WebSocket driver).

Invariant: each request, apart from watch frames, gets exactly one reply unless the connection ends first.
Invariant: a slow client uses bounded memory and blocks no other client.
"""

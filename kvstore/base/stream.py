"""Frames of the client stream, specified in docs/protocol.md.

A WebSocket message is a MessagePack array of frames, and a frame is an array that starts with its tag. Requests are
pipelined. Replies arrive in any order and carry the request's `id`.

Invariant: for any input, `decode_requests` returns frames or raises Invalid.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from kvstore.base.errors import Invalid
from kvstore.base.limits import SESSION_BYTES
from kvstore.base.operations import Result
from kvstore.base.shards import Route

LINEARIZABLE = -1
"""The `Read.max_staleness_ms` that requests a linearizable read."""

FRAME_ENVELOPE_BYTES = 128
"""Upper bound on what a Mutate or Read adds to its operations: 11 numbers of 9 bytes, the session and a flag."""

KeyspaceNumber = Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]
"""0 = unspecified."""


class Hello(msgspec.Struct, array_like=True, tag=1, gc=False):
    """The first frame of a client."""

    protocol: int
    client: str = ""  # name and version, for logs


class Mutate(msgspec.Struct, array_like=True, tag=2, gc=False):
    """Mutations for one shard. They are admitted together but applied as separate commands."""

    id: int
    shard: int
    version: int  # the shard version in the caller's route
    timeout_ms: int
    session: bytes  # 16 bytes, or empty: no exactly-once
    low: int  # acknowledgement watermark: the session's lowest outstanding seq
    issued_at: int  # timestamp of the first attempt, in ms
    operations: msgspec.Raw
    keyspace: KeyspaceNumber = 0  # locates the keys if `shard` is unknown
    forward: bool = False  # a node that does not lead the shard passes the frame on instead of refusing it
    fingerprint: Annotated[bytes, msgspec.Meta(max_length=16)] = b""  # set when the session stands for one request
    principal: str = ""  # the caller; the service overwrites it unless an authenticated peer forwarded the frame


class Read(msgspec.Struct, array_like=True, tag=3, gc=False):
    id: int
    shard: int
    version: int
    timeout_ms: int
    max_staleness_ms: int  # LINEARIZABLE, or the maximum age of the data
    operations: msgspec.Raw
    keyspace: KeyspaceNumber = 0  # as in Mutate
    forward: bool = False
    principal: str = ""


class GetRoutes(msgspec.Struct, array_like=True, tag=4, gc=False):
    """Requests all routes, or the changes since a `version` that this node returned earlier.

    With `wait_ms`, it waits for a change. A second waiting request on the connection completes the first.
    """

    id: int
    version: int = 0  # 0 = none
    wait_ms: int = 0  # at most ROUTES_WAIT_MS_MAX


class Ping(msgspec.Struct, array_like=True, tag=5, gc=False):
    id: int


Request = Hello | Mutate | Read | GetRoutes | Ping


class Welcome(msgspec.Struct, array_like=True, tag=1):
    """The server's answer to Hello."""

    protocol: int
    node: str
    cluster: str
    stamp: int  # the store's time in ms, the base for issued_at
    limits: dict[str, int]
    forwards: bool = False  # the node honours `forward` in Mutate and Read


class Results(msgspec.Struct, array_like=True, tag=2):
    """One result per operation, in order. `applied` and `age_ms` are set for stale reads."""

    id: int
    stamp: int
    results: list[Result]
    applied: int = 0
    age_ms: int = 0


class Refused(msgspec.Struct, array_like=True, tag=3):
    """The whole frame was refused. `definite` = none of its operations has or will have an effect."""

    id: int
    stamp: int
    code: int
    message: str
    definite: bool
    retry_after_ms: int
    routes: tuple[Route, ...] = ()
    reason: str = ""  # see errors.REASONS


class Routes(msgspec.Struct, array_like=True, tag=4):
    id: int
    version: int  # meaningful only to this node, until it restarts
    keyspaces: dict[str, int]
    routes: list[Route]
    nodes: tuple[tuple[str, str], ...] = ()  # (name, HOST:PORT) of all members that are alive
    whole: bool = True  # False: only changes are listed, and empty `nodes` means unchanged
    all_known: bool = True  # False: some keyspaces may be missing; ask another node
    filtered: bool = False  # only keyspaces that the caller has a grant for are listed


class Pong(msgspec.Struct, array_like=True, tag=5):
    id: int
    stamp: int


Reply = Welcome | Results | Refused | Routes | Pong

_requests = msgspec.msgpack.Decoder(list[Request])
_replies = msgspec.msgpack.Decoder(list[Reply])
encode = msgspec.msgpack.Encoder().encode


def decode_requests(data: bytes) -> list[Request]:
    """The frames of one message from a client. Raises Invalid."""
    try:
        frames = _requests.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Invalid(f"malformed message: {error}") from None
    for frame in frames:
        if type(frame) is Mutate and len(frame.session) not in (0, SESSION_BYTES):
            raise Invalid(f"a session id must be empty or {SESSION_BYTES} bytes long")
    return frames


def decode_replies(data: bytes) -> list[Reply]:
    """The frames of one message from a server. Raises Invalid."""
    try:
        return _replies.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Invalid(f"malformed message: {error}") from None

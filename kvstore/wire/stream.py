"""Frames of the client stream, specified in docs/internals/protocol.md.

A WebSocket message is a MessagePack array of frames, and a frame is an array that starts with its tag. Requests are
pipelined. Replies arrive in any order and carry the request's `id`.

Invariant: for any input, `decode_requests` returns frames or raises Invalid.
"""

from typing import Annotated

import msgspec

from kvstore.base.errors import Invalid
from kvstore.base.limits import DEADLINE_MS_DEFAULT, KIB, SESSION_BYTES
from kvstore.base.shards import Route
from kvstore.base.time_corrections import Correction
from kvstore.operations import Cas, Delete, Delta, Incr, Put, Result, SetTtl, TimedCas, TimedPut

DRAINED = (1001, "the node is stopping")
"""The close frame of a node that has answered every request that it executed. A proxy may send the same code."""

LINEARIZABLE = -1
"""The `Read.max_staleness_ms` that requests a linearizable read."""

HANDED_BACK = -1
"""The result of an operation of Gets or Writes that had no effect. Send it to its shard in a Read or Mutate."""

KEY_WRITES: frozenset[type] = frozenset({Put, Delete, Cas, TimedPut, TimedCas, Incr, SetTtl})
"""The operations that Writes accepts."""

FRAME_ENVELOPE_BYTES = 128
"""Upper bound on what a Mutate or Read adds to its operations: 11 numbers of 9 bytes, the session and a flag."""

WATCH_CREDIT_BYTES = 1_024 * KIB
"""The default window of a watch."""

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


class Watch(msgspec.Struct, array_like=True, tag=6, gc=False):
    """Opens a watch of [start, end) on any node. Watching and any number of Changes follow, until a Refused."""

    id: int
    keyspace: str
    start: bytes
    end: bytes  # b"" = unbounded
    resume: str | None = None
    initial: bool = False  # ignored with `resume`, which records how far the listing got
    previous: bool = False
    progress: bool = False  # report progress more often
    credit: Annotated[int, msgspec.Meta(ge=0)] = WATCH_CREDIT_BYTES
    timeout_ms: int = DEADLINE_MS_DEFAULT  # for opening


class Credit(msgspec.Struct, array_like=True, tag=7, gc=False):
    """Adds to a watch's credit. The node sends Changes only while that is positive. There is no reply."""

    id: int
    amount: Annotated[int, msgspec.Meta(ge=0)]


class Cancel(msgspec.Struct, array_like=True, tag=8, gc=False):
    """Closes a watch. There is no reply, but frames that are already on their way still arrive."""

    id: int


class Poll(Read, tag=9, gc=False):
    """A Read of one ReadChanges that waits for a change. Nodes use it to follow the shards that their clients watch."""

    wait_ms: int = 0


class Gets(msgspec.Struct, array_like=True, tag=10, gc=False):
    """Linearizable gets of keys in any shards that the node leads. Results has Found, None or HANDED_BACK for each."""

    id: int
    keyspace: KeyspaceNumber
    keys: list[bytes]


class Writes(msgspec.Struct, array_like=True, tag=11, gc=False):
    """Single-key mutations for any shards that the node leads. The fields are those of Mutate; the reply is Written."""

    id: int
    keyspace: KeyspaceNumber
    timeout_ms: int
    session: bytes
    low: int
    issued_at: int
    operations: msgspec.Raw  # of the types in KEY_WRITES


Request = Hello | Mutate | Read | GetRoutes | Ping | Watch | Credit | Cancel | Poll | Gets | Writes


class Welcome(msgspec.Struct, array_like=True, tag=1):
    """The server's answer to Hello."""

    protocol: int
    node: str
    cluster: str
    stamp: int  # the store's time in ms, the base for issued_at
    limits: dict[str, int]
    forwards: bool = False  # the node honours `forward` in Mutate and Read
    history: bool = False  # the node decodes watch frames, and the operations with tags 9 to 20
    node_frames: bool = False  # the node serves Gets and Writes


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
    etcd: tuple[int, ...] = ()  # the numbers of the listed keyspaces that are etcd keyspaces
    corrections: tuple[Correction, ...] = ()  # of the store's time; all that the node knows
    unmatched: tuple[int, ...] | None = (
        None  # the listed keyspaces that no worker's pattern matches; None = unsupported
    )
    unsettled: tuple[int, ...] = ()  # those for which the node cannot tell that yet


class Pong(msgspec.Struct, array_like=True, tag=5):
    id: int
    stamp: int


class Watching(msgspec.Struct, array_like=True, tag=6, gc=False):
    """The watch is active, and its Changes continue from this resume token."""

    id: int
    token: str


class Changes(msgspec.Struct, array_like=True, tag=7, gc=False):
    """The next Deltas of a watch. The frame uses up `len(deltas)` bytes of credit."""

    id: int
    deltas: msgspec.Raw  # for `decode_deltas`; encoded once for all watches of a range
    progress: bool = False  # a progress event follows the deltas; never set before the initial listing is complete


class Written(msgspec.Struct, array_like=True, tag=8, gc=False):
    """Results of a Writes frame. If some shards are slow, several replies together cover each operation once."""

    id: int
    stamp: int  # as in Pong
    results: list[Result]  # may include HANDED_BACK
    positions: list[int] | None = None  # of these results among the operations; None = all, in order


Reply = Welcome | Results | Refused | Routes | Pong | Watching | Changes | Written

_requests = msgspec.msgpack.Decoder(list[Request])
_replies = msgspec.msgpack.Decoder(list[Reply])
_deltas = msgspec.msgpack.Decoder(list[Delta])
encode = msgspec.msgpack.Encoder().encode


def decode_requests(data: bytes) -> list[Request]:
    """The frames of one message from a client. Raises Invalid."""
    try:
        frames = _requests.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Invalid(f"malformed message: {error}") from None
    for frame in frames:
        if (type(frame) is Mutate or type(frame) is Writes) and len(frame.session) not in (0, SESSION_BYTES):
            raise Invalid(f"a session id must be empty or {SESSION_BYTES} bytes long")
    return frames


def decode_replies(data: bytes) -> list[Reply]:
    """The frames of one message from a server. Raises Invalid."""
    try:
        return _replies.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Invalid(f"malformed message: {error}") from None


def decode_deltas(data: bytes | msgspec.Raw) -> list[Delta]:
    """The contents of a Changes frame. Raises Invalid."""
    try:
        return _deltas.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Invalid(f"malformed changes: {error}") from None

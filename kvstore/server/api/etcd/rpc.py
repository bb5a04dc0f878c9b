"""What the gRPC server and the JSON gateway know about an RPC."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, Protocol

from kvstore.server.api.etcd.request_limits import DEFAULT_LIMITS, RequestLimits
from kvstore.server.api.etcd.traffic import MethodCounts, Traffic
from kvstore.server.api.etcd.write_order import OnWrite, WatchArrivals
from kvstore.server.resources.long_work import Slices
from kvstore.server.service.authenticator import Caller
from kvstore.server.service.availability import Shown
from kvstore.server.service.protocol import DataService

Message = Any  # protobuf classes are built at run time


class Status(IntEnum):
    """gRPC status codes."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class RpcError(Exception):
    """`kind` is the constant of errors.py that made it, if any. Code decides by that or the status, not the message."""

    def __init__(self, status: Status, message: str, kind: object = None) -> None:
        super().__init__(message)
        self.kind = kind
        self.status = status
        self.message = message


@dataclass(slots=True)
class Call:
    """An authenticated request's context."""

    service: DataService  # acts for `caller`
    caller: Caller
    keyspace: str
    header: Callable[[int], Message]  # the ResponseHeader for a revision, which it notes in `shown`
    has_leader: Callable[[], bool]  # whether this node knows a live leader of the keyspace
    timeout_ms: int  # for one operation of the store; the transport enforces the client's deadline
    require_leader: bool = False
    traffic: Traffic = field(default_factory=Traffic)  # the keyspace's
    counts: MethodCounts = field(default_factory=MethodCounts)  # the method's; the transport calls `finish`
    origin: bytes = b""  # a serialized ResponseHeader without its revision
    admitted: tuple[object, int] | None = None  # the policy and keyspace number, for `Endpoint.repeat`
    limits: RequestLimits = DEFAULT_LIMITS  # the keyspace's, when the call began
    shown: Shown = field(default_factory=Shown)  # the keyspace's; no serializable read returns an earlier revision
    on_write: OnWrite | None = None  # if it follows an unanswered watch request; it is then never `direct`
    arrivals: WatchArrivals | None = None  # of a watch stream, if its connection can also carry writes

    def slices(self) -> Slices:
        """Paces long work in the keyspace's turn."""
        return self.service.slices(self.keyspace)

    def shed(self, cost: int = 1) -> None:
        """Record that the call is refused for lack of capacity."""
        self.service.count_shed(self.keyspace, cost)


class Stream(Protocol):
    """The messages of a streaming RPC."""

    async def receive(self) -> Message | None:
        """The next request, or None once the client has finished sending. Raises RpcError."""

    def send(self, response: Message) -> None:
        """Queue a response. The sender bounds the queue with `has_room` or `drain`."""

    def has_room(self) -> bool: ...

    async def drain(self) -> None:
        """Wait until `has_room`."""


class Receiver(Protocol):
    """Takes the outcome of a unary RPC. A future is one, and so is a gRPC stream."""

    def done(self) -> bool: ...

    def set_result(self, result: Any, /) -> None: ...

    def set_exception(self, error: BaseException, /) -> None: ...


Direct = Callable[[Call, Message, int, Receiver], bool]
"""Starts an RPC, given the request's size, or returns False and does nothing. It keeps no reference to the request, and
does a bounded amount of work, so a small request needs no counting of fields. Raises RpcError."""


@dataclass(frozen=True, slots=True)
class Method:
    """An RPC. Its handler raises RpcError or KVError, and is cancelled when the client goes away.

    A unary handler may return a future, which saves a task. It serves every request, including those of `direct`.
    """

    path: str  # as in "/etcdserverpb.KV/Put"
    routes: tuple[str, ...]  # in the gateway, as in "kv/put"
    request: Message  # the class
    unary: Callable[[Call, Message], Awaitable[Message]] | None = None
    streaming: Callable[[Call, Stream], Awaitable[None]] | None = None
    public: bool = False  # needs no credentials
    direct: Direct | None = None

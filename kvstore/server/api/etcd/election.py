"""etcd's Election service. The leader is the head of a `lock.LockQueue`."""

from contextlib import closing, nullcontext
from functools import partial

from kvstore.base.errors import KVError, ShareExceeded
from kvstore.operations.etcd import NestedTxn, Update
from kvstore.operations.leases import RevokeLease
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.batcher import Batcher
from kvstore.server.api.etcd.kv_requests import check_size
from kvstore.server.api.etcd.lease import grant_new
from kvstore.server.api.etcd.lock import DEFAULT_TTL_SECONDS, LockQueue, Ticket, pause_or_raise, unary, undo
from kvstore.server.api.etcd.ordering import add_to
from kvstore.server.api.etcd.rpc import Call, Message, Method, RpcError, Status, Stream
from kvstore.server.resources.memory import UNMETERED_BYTES
from kvstore.server.resources.pool import Pool
from kvstore.wire.events import Event

NO_LEADER = errors.EtcdError(Status.UNKNOWN, "election: no leader")
NOT_LEADER = errors.EtcdError(Status.UNKNOWN, "election: not leader")
MISSING_LEADER = errors.EtcdError(Status.UNKNOWN, '"leader" field must be provided')


def methods(batcher: Batcher) -> list[Method]:
    service = "/v3electionpb.Election/"
    return [
        Method(service + "Campaign", ("election/campaign",), pb.CampaignRequest, unary(_campaign, batcher)),
        Method(service + "Proclaim", ("election/proclaim",), pb.ProclaimRequest, unary(_proclaim, batcher)),
        Method(service + "Leader", ("election/leader",), pb.LeaderRequest, unary(_leader, batcher)),
        Method(service + "Resign", ("election/resign",), pb.ResignRequest, unary(_resign, batcher)),
        Method(service + "Observe", ("election/observe",), pb.LeaderRequest, streaming=partial(_observe, batcher)),
    ]


async def _campaign(batcher: Batcher, call: Call, request: Message) -> Message:
    check_size(call, request.ByteSize())
    ticket, revision = await LockQueue(batcher, call, request.name).acquire(request.lease, request.value)
    leader = pb.LeaderKey(name=request.name, key=ticket.key, rev=ticket.create_revision, lease=ticket.lease)
    return pb.CampaignResponse(header=call.header(revision), leader=leader)


def _ticket(request: Message) -> Ticket:
    if not request.HasField("leader"):
        raise MISSING_LEADER()
    if not request.leader.key:
        raise errors.EMPTY_KEY()
    return Ticket(request.leader.key, request.leader.rev, request.leader.lease)


async def _proclaim(batcher: Batcher, call: Call, request: Message) -> Message:
    ticket = _ticket(request)
    check_size(call, request.ByteSize())
    lease = ticket.lease or await grant_new(batcher, call, DEFAULT_TTL_SECONDS)
    try:
        done = await batcher.write(call, NestedTxn(0, [ticket.exists()], [Update(ticket.key, request.value, lease)]))
        if not done.succeeded:
            raise NOT_LEADER()
    except RpcError as error:
        unused = not ticket.lease and error.kind is not errors.TIMED_OUT  # or else the key may depend on it
        if unused and not await undo(batcher, call, RevokeLease(0, lease)):
            raise errors.TIMED_OUT() from error
        raise
    return pb.ProclaimResponse(header=call.header(done.revision))


async def _resign(batcher: Batcher, call: Call, request: Message) -> Message:
    done = await batcher.write(call, _ticket(request).removal())
    return pb.ResignResponse(header=call.header(done.revision))


async def _leader(batcher: Batcher, call: Call, request: Message) -> Message:
    leader, revision = await LockQueue(batcher, call, request.name).head()
    if leader is None:
        raise NO_LEADER()
    return add_to(pb.LeaderResponse(header=call.header(revision)), "kv", [leader])


async def _observe(batcher: Batcher, call: Call, stream: Stream) -> None:
    """Reports every leader and proclamation in order. After a temporary error, it continues with the current one."""
    request = await stream.receive() or pb.LeaderRequest()
    queue = LockQueue(batcher, call, request.name)
    observer = _Observer(queue, call, stream, batcher.memory.responses)
    opened = False
    while True:
        try:
            with closing(await queue.watch()) as watch:
                opened = True
                seen = await observer.report(0, 0)
                while True:
                    for key, revision, size in _without_values(await watch.next()):
                        if revision > seen and observer.key in (None, key):
                            seen = await observer.report(revision, size)
        except (RpcError, KVError) as error:
            if isinstance(error, ShareExceeded) and not opened:  # the keyspace's limit on watches
                raise
            await pause_or_raise(call, error)


def _without_values(events: list[Event]) -> list[tuple[bytes, int, int]]:
    return [(one.key, one.mod_revision, len(one.value or b"")) for one in events if one.type != "progress"]


class _Observer:
    """Invariant: it has a copy of a large value only while the pool is charged for it. All observers wake at once."""

    def __init__(self, queue: LockQueue, call: Call, stream: Stream, pool: Pool) -> None:
        self._queue = queue
        self._call = call
        self._stream = stream
        self._pool = pool
        self.key: bytes | None = None  # of the leader that was last reported
        self._proclaimed = 0  # the revision of its value

    async def report(self, revision: int, size: int) -> int:
        """Send the leader at this revision if it is news, and return the revision that was read. `size` is that of its
        value, as far as it is known."""
        while True:
            hold = await self._pool.wait(self._call.keyspace, None, size) if size > UNMETERED_BYTES else None
            with hold or nullcontext():
                read, larger = await self._send(revision, max(size, UNMETERED_BYTES))
                if not larger:
                    await self._stream.drain()
                    return read
            size = larger

    async def _send(self, revision: int, size_max: int) -> tuple[int, int]:
        """The revision that was read, and the size of a value that was too large to send, or 0."""
        leader, revision = await self._queue.head(revision)
        if leader is None:
            self.key = None
        elif (leader.key, leader.mod_revision) != (self.key, self._proclaimed):
            if len(leader.value) > size_max:
                return revision, len(leader.value)
            self.key, self._proclaimed = leader.key, leader.mod_revision
            self._stream.send(add_to(pb.LeaderResponse(header=self._call.header(revision)), "kv", [leader]))
        return revision, 0

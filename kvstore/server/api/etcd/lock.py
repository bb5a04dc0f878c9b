"""etcd's Lock service, and the queue behind a lock or an election.

The queue is laid out as by etcd's Go `concurrency` package, so that both interoperate.
Each contender owns the key NAME/LEASE, with the lease id in hexadecimal. The key with the lowest create revision wins.

Invariant: a contender wins only if its key and its lease both exist after every older key has gone.
Invariant: a watch is open before the read that decides to wait on it, so no deletion is missed.
Invariant: a call that fails takes back its key, and any lease that it granted. If it cannot, its outcome is unknown.
Invariant: it never takes back a key that another call may have won with, or has joined with since. Calls with the same
           lease share their key, in any order and on any nodes, so every call writes it, and the shard decides.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, closing
from typing import NamedTuple
from weakref import WeakValueDictionary

from msgspec.structs import replace

from kvstore.base.errors import KVError
from kvstore.base.key_ranges import key_after, prefix_end
from kvstore.base.tasks import Tasks
from kvstore.operations import Mutation
from kvstore.operations.etcd import KeyValue, NestedDone, NestedTxn, Range, Ranged, Remove, Update
from kvstore.operations.keys import Compare
from kvstore.operations.leases import LeaseTtl, RevokeLease
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.batcher import Batcher
from kvstore.server.api.etcd.convert import key_range
from kvstore.server.api.etcd.lease import grant_new
from kvstore.server.api.etcd.ranges import further_part
from kvstore.server.api.etcd.rpc import Call, Message, Method, RpcError, Status
from kvstore.server.service.protocol import EventSource

DEFAULT_TTL_SECONDS = 60  # of the lease for a request that names none
RETRY_SECONDS = 0.2
CLEANUP_ATTEMPTS = 3
SESSION_EXPIRED = errors.EtcdError(Status.UNKNOWN, "mutex: session is expired")

_cleanups = Tasks()
_searches: WeakValueDictionary[tuple[Batcher, str, bytes, bool], asyncio.Lock] = WeakValueDictionary()


class Ticket(NamedTuple):
    """A place in a queue."""

    key: bytes
    create_revision: int
    lease: int

    def exists(self) -> Compare:
        return Compare(self.key, "create_revision", "==", self.create_revision)

    def removal(self, *conditions: Compare) -> NestedTxn:
        return NestedTxn(0, [self.exists(), *conditions], [Remove(*key_range(self.key, b""))])


class LockQueue:
    """One call's access to the queue with this name."""

    def __init__(self, batcher: Batcher, call: Call, name: bytes) -> None:
        self._batcher = batcher
        self._call = call
        self._start, self._end = name + b"/", prefix_end(name + b"/")
        self._waited = False
        self._shared = False  # a later call has joined with this call's key

    async def watch(self) -> EventSource:
        return await self._watch(self._start, self._end)

    async def head(self, revision: int = 0) -> tuple[KeyValue | None, int]:
        """The winner at this revision, and the revision that was read."""
        return await self._select(Range(0, self._start, self._end, 1, revision, sort="create_revision"))

    async def acquire(self, lease: int, value: bytes | None = None) -> tuple[Ticket, int]:
        """Join the queue and wait to win. Returns the ticket and a revision at which it had won."""
        granted = not lease
        lease = lease or await grant_new(self._batcher, self._call, DEFAULT_TTL_SECONDS)
        key = self._start + b"%x" % lease
        joining = self._join(key, value, lease)
        try:
            while True:
                await asyncio.wait([joining])  # `shield` would log an error that `_leave` handles
                ticket = _ticket(joining.result(), key, lease)
                if revision := await self._wait(ticket):
                    return ticket, revision
                joining = self._join(key, value, lease)
        except (asyncio.CancelledError, RpcError, KVError) as error:
            leaving = (
                undo(self._batcher, self._call, RevokeLease(0, lease)) if granted else self._leave(joining, key, lease)
            )
            cleanup = _cleanups.spawn(leaving, awaited=True)
            if await asyncio.shield(cleanup) or isinstance(error, asyncio.CancelledError):
                raise
            raise errors.TIMED_OUT() from error

    def _join(self, key: bytes, value: bytes | None, lease: int) -> asyncio.Future[NestedDone]:
        self._shared = False
        create = Update(key, value or b"", lease)
        share = Update(key, None, None) if value is None else create
        read = Range(0, *key_range(key, b""), keys_only=True)
        return self._batcher.write(self._call, NestedTxn(0, [Ticket(key, 0, lease).exists()], [create], [read, share]))

    async def _leave(self, joining: Awaitable[NestedDone], key: bytes, lease: int) -> bool:
        """False if a key that no other call has a use for may stay until its lease ends."""
        try:
            joined = await joining
        except RpcError:  # which already tells whether the key may exist
            return True
        ticket, unshared = _ticket(joined, key, lease), Compare(key, "mod_revision", "==", joined.revision)
        if joined.succeeded:  # it created the key, so no call had it before
            return await undo(self._batcher, self._call, ticket.removal(unshared))
        for _ in range(CLEANUP_ATTEMPTS):
            try:
                if (ahead := await self._ahead(ticket)) is None:
                    return not self._waited  # an earlier call may hold the lock with this key
                removal = NestedTxn(0, [ahead.exists()], [ticket.removal(unshared)])
                if (await self._batcher.write(self._call, removal)).succeeded:
                    return True
            except RpcError as error:
                if not _is_temporary(self._call, error):
                    break
                await asyncio.sleep(RETRY_SECONDS)
        return False

    async def _ahead(self, ticket: Ticket) -> Ticket | None:
        """Its predecessor. While that exists, no call has won with the ticket."""
        filters = (0, 0, 0, ticket.create_revision - 1)  # never 0, since the first write has revision 2
        older = Range(
            0, self._start, self._end, 1, keys_only=True, sort="create_revision", descending=True, filters=filters
        )
        found, _ = await self._select(older)
        return None if found is None else Ticket(found.key, found.create_revision, found.lease)

    async def _wait(self, ticket: Ticket) -> int:
        """A revision at which it had won, or 0 if a later call has shared the key and taken it out of the queue."""
        read = self._batcher.read
        while True:
            try:
                ahead = await self._ahead(ticket)
                own, left_ms = await asyncio.gather(
                    read(self._call, NestedTxn(0, [ticket.exists()], [])), read(self._call, LeaseTtl(0, ticket.lease))
                )
                if left_ms and not own.succeeded and self._shared and ahead is not None:
                    return 0
                if not own.succeeded or not left_ms:
                    raise SESSION_EXPIRED()
                if ahead is None:
                    return int(own.revision)
                self._waited = True
                await self._until_deleted(ticket, ahead)
            except (RpcError, KVError) as error:
                await pause_or_raise(self._call, error)

    async def _until_deleted(self, own: Ticket, ahead: Ticket) -> None:
        """Wait for either to go. Watching only the predecessor means that a release wakes one waiter."""

        async def deletion(watch: EventSource) -> None:
            while True:
                for event in await watch.next():
                    if event.type == "delete":
                        return
                    self._shared |= event.type == "put" and event.key == own.key

        tickets = own, ahead
        with ExitStack() as stack:
            watches = [stack.enter_context(closing(await self._watch(one.key, key_after(one.key)))) for one in tickets]
            if (await self._batcher.read(self._call, NestedTxn(0, [one.exists() for one in tickets], []))).succeeded:
                tasks = [asyncio.create_task(deletion(watch)) for watch in watches]
                for task in tasks:
                    stack.callback(task.cancel)
                done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                await asyncio.gather(*done)

    async def _watch(self, start: bytes, end: bytes) -> EventSource:
        return await self._call.service.watch(self._call.keyspace, start, end, timeout_ms=self._call.timeout_ms)

    async def _select(self, read: Range) -> tuple[KeyValue | None, int]:
        """The first key by create revision, and the revision that was read.

        Every contender searches the whole queue, so those of a long one take turns. Otherwise thousands of searches
        would stand before the keyspace's other long work. Newcomers have their own turns, so they delay no handover.
        """
        ranged = await self._batcher.read(self._call, read)
        if ranged.cursor is None:
            return next(iter(ranged.items), None), read.revision or ranged.revision
        del ranged  # it may hold a large value
        line = self._batcher, self._call.keyspace, self._start, self._waited
        async with _searches.setdefault(line, asyncio.Lock()):
            return await self._search(read)

    async def _search(self, part: Range) -> tuple[KeyValue | None, int]:
        found: list[KeyValue] = []
        ranged, slices = await self._batcher.read(self._call, part), self._call.slices()
        while True:
            found = sorted(found + ranged.items, key=lambda item: item.create_revision, reverse=part.descending)[:1]
            revision = part.revision or ranged.revision
            if ranged.cursor is None:
                return next(iter(found), None), revision
            part = replace(part, start=ranged.cursor, revision=revision)
            ranged = await further_part(self._batcher, self._call, part, slices, serializable=False)


async def undo(batcher: Batcher, call: Call, operation: Mutation) -> bool:
    """Undo an earlier step of a call that failed. Returns whether that succeeded."""
    for _ in range(CLEANUP_ATTEMPTS):
        try:
            await batcher.write(call, operation)
            return True
        except RpcError as error:
            if not _is_temporary(call, error):
                break
        await asyncio.sleep(RETRY_SECONDS)
    return False


def _ticket(joined: NestedDone, key: bytes, lease: int) -> Ticket:
    found = joined.results[0]
    return Ticket(key, found.items[0].create_revision if isinstance(found, Ranged) else joined.revision, lease)


def _is_temporary(call: Call, error: RpcError) -> bool:
    if error.status == Status.UNAVAILABLE:
        return error.kind is not errors.STOPPED and (not call.require_leader or call.has_leader())
    return error.kind in (errors.COMPACTED, errors.TOO_MANY_REQUESTS)


async def pause_or_raise(call: Call, error: RpcError | KVError) -> None:
    """Return if the step can be repeated. A waiter keeps its place through an election, overload or compaction."""
    if not _is_temporary(call, failed := errors.rpc_error(error)):
        raise failed
    await asyncio.sleep(RETRY_SECONDS)


def unary(
    handler: Callable[[Batcher, Call, Message], Awaitable[Message]], batcher: Batcher
) -> Callable[[Call, Message], Awaitable[Message]]:
    """etcd implements these services as a client of itself, which turns the status of these errors into UNKNOWN."""

    async def run(call: Call, request: Message) -> Message:
        try:
            return await handler(batcher, call, request)
        except RpcError as error:
            if error.kind in (errors.LEASE_NOT_FOUND, errors.EMPTY_KEY):
                raise RpcError(Status.UNKNOWN, error.message) from None
            raise

    return run


def methods(batcher: Batcher) -> list[Method]:
    return [
        Method("/v3lockpb.Lock/Lock", ("lock/lock",), pb.LockRequest, unary(_lock, batcher)),
        Method("/v3lockpb.Lock/Unlock", ("lock/unlock",), pb.UnlockRequest, unary(_unlock, batcher)),
    ]


async def _lock(batcher: Batcher, call: Call, request: Message) -> Message:
    ticket, revision = await LockQueue(batcher, call, request.name).acquire(request.lease)
    return pb.LockResponse(header=call.header(revision), key=ticket.key)


async def _unlock(batcher: Batcher, call: Call, request: Message) -> Message:
    if not request.key:
        raise errors.EMPTY_KEY()
    done = await batcher.write(call, NestedTxn(0, [], [Remove(*key_range(request.key, b""))]))
    return pb.UnlockResponse(header=call.header(done.revision))

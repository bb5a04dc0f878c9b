"""etcd's Watch service: the requests of a stream, and what happens when one of its watches fails.

Every request starts a linearizable read of the current revision. The reads overlap, and the batcher combines them.
A new watch starts there, unless a later write of its connection has overtaken the read (write_order.py).

Invariant: creations and cancellations are answered in the order of their requests, which is how clients match them.
Invariant: a progress response has a revision that every watch of the stream has reached, and no earlier response
           exceeds. Clients resume all their watches from it.
Invariant: a watch leaves the stream in the same step in which its `canceled` response is sent.
Invariant: no other watch's response comes between two fragments. etcd's Go client would lose events.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import Any

from kvstore.base.errors import Compacted, KVError, Overloaded, Unauthenticated
from kvstore.base.limits import LONG_KEY_BYTES_MAX
from kvstore.base.position import UNLISTED
from kvstore.base.tasks import Tasks
from kvstore.operations import ChangePage, ReadChanges, ReadOperation
from kvstore.operations.etcd import Describe, Described
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.batcher import Batcher
from kvstore.server.api.etcd.composed import Composed
from kvstore.server.api.etcd.rpc import Call, Message, Method, RpcError, Status, Stream
from kvstore.server.api.etcd.watch_divided import LargeResponses, Selection
from kvstore.server.api.etcd.watch_events import Frames
from kvstore.server.api.etcd.watch_sink import EtcdWatch
from kvstore.server.service.watch.hub import NodeStopping
from kvstore.server.service.watch.watcher import DividedRevision

STREAM_WATCHES_MAX = 20_000
REQUESTS_MAX = 64  # unanswered requests of a stream; further ones wait in the transport
PROGRESS_REQUESTS_MAX = 1_024  # beyond this many, waiting progress requests share responses
PROGRESS_POLL_SECONDS_MIN = 0.001
PROGRESS_POLL_SECONDS_MAX = 0.05
REPLICA_WAIT_SECONDS = 0.008  # then a progress request stops relying on the local replica
RETRY_SECONDS = 0.1
NO_WATCH = -1

EMPTY_RANGE = "mvcc: watcher range is empty"
DUPLICATE_ID = "mvcc: duplicate watch ID provided on the WatchStream"
REVISION_TOO_LARGE = "kvstore: the events of one revision do not fit in a response; set `fragment` or omit `prev_kv`"

_Answer = Callable[[], Awaitable[None]]


def methods(batcher: Batcher) -> list[Method]:
    frames, large = Frames(), LargeResponses(batcher.memory)

    async def watch(call: Call, stream: Stream) -> None:
        await WatchStream(call, stream, batcher, frames, large).run()

    return [Method("/etcdserverpb.Watch/Watch", ("watch",), pb.WatchRequest, streaming=watch)]


class WatchStream:
    """Implements `watch_sink.Owner`."""

    def __init__(self, call: Call, stream: Stream, batcher: Batcher, frames: Frames, large: LargeResponses) -> None:
        self.frames = frames
        self._call = call
        self._stream = stream
        self._arrivals = call.arrivals
        self._batcher = batcher
        self._large = large
        self._dividing = asyncio.Lock()  # held while a watch is sent a divided revision
        self._fragmented: EtcdWatch | None = None  # the watch whose last fragment is still to come
        self._unfragmented = asyncio.Event()
        self._postponed: list[Message] = []  # sent after that fragment; holds only responses already in progress
        self._failed: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()
        self._tasks = Tasks(self._fail)
        self._answers: asyncio.Queue[tuple[_Answer, int]] = asyncio.Queue(REQUESTS_MAX)  # with `WatchArrivals.taken`
        self._watches: dict[int, EtcdWatch] = {}
        self._next_id = 0
        self._revision = 0  # the highest in any response
        # Each of these has a task while it is not empty.
        self._blocked: dict[int, None] = {}  # the watches that wait for room
        self._interrupted: list[EtcdWatch] = []
        self._progress: deque[int] = deque(maxlen=PROGRESS_REQUESTS_MAX)  # the revision at each request

    async def run(self) -> None:
        """Serve until an error or cancellation. Watches continue after the client has finished sending."""
        self._tasks.spawn(self._receive())
        self._tasks.spawn(self._answer())
        try:
            raise await self._failed
        finally:
            while self._watches:
                self._watches.popitem()[1].close()
            await self._tasks.close()

    def _fail(self, error: BaseException) -> None:
        if not self._failed.done():
            self._failed.set_result(error)

    # -- requests

    async def _receive(self) -> None:
        while (request := await self._stream.receive()) is not None:
            end = 0 if self._arrivals is None else self._arrivals.taken
            match request.WhichOneof("request_union"):
                case "create_request":
                    answer = partial(self._create, EtcdWatch(self, request.create_request), end)
                case "cancel_request":
                    answer = partial(self._cancel, request.cancel_request.watch_id)
                case "progress_request":
                    answer = partial(self._request_progress)
                case _:  # ignored as in etcd, so that newer clients keep their stream
                    await self._answers.put((partial(asyncio.sleep, 0), end))
                    continue
            read = self._batcher.read(self._call, Describe(0))
            read.add_done_callback(lambda done: done.cancelled() or done.exception())  # it may never be awaited
            await self._answers.put((partial(answer, read), end))

    async def _answer(self) -> None:
        while True:
            answer, end = await self._answers.get()
            await self._drain()
            await answer()
            if self._arrivals is not None:
                self._arrivals.answered(end)

    async def _result(self, read: Awaitable[Any], operation: ReadOperation) -> Any:
        """The read's result. It is repeated while the keyspace has no leader or is overloaded."""
        while True:
            try:
                return await read
            except RpcError as error:
                temporary = error.status in (Status.UNAVAILABLE, Status.RESOURCE_EXHAUSTED)
                if not temporary or error.kind is errors.STOPPED:
                    raise
            await asyncio.sleep(RETRY_SECONDS)
            read = self._batcher.read(self._call, operation)

    async def _create(self, watch: EtcdWatch, end: int, read: Awaitable[Described]) -> None:
        now: Described = await self._result(read, Describe(0))
        revision = max(now.revision, self._revision)
        if self._arrivals is not None and not watch.first:
            revision = await self._arrivals.start(end, revision, self._call.timeout_ms / 1_000)
        watch.begin(revision, now.compacted)
        compacted = watch.first < now.compacted  # recent changes in memory would hide this
        try:
            if not (reason := self._refusal(watch)) and not compacted:
                watch.open(self._call)
        except KVError as error:
            if fatal := _stream_error(error):
                raise fatal from None
            reason = _reason(errors.rpc_error(error))
        if reason:
            self.send(pb.WatchResponse(watch_id=NO_WATCH, created=True, canceled=True, cancel_reason=reason), revision)
            return
        if not watch.id:
            while self._next_id in self._watches:
                self._next_id += 1
            watch.id, self._next_id = self._next_id, self._next_id + 1
        self._watches[watch.id] = watch
        self.send(pb.WatchResponse(watch_id=watch.id, created=True), revision)
        if compacted:
            await self._end_compacted(watch)

    def _refusal(self, watch: EtcdWatch) -> str:
        """Raises KVError."""
        if len(watch.start) > LONG_KEY_BYTES_MAX:
            return f"kvstore: a key has at most {LONG_KEY_BYTES_MAX:,} bytes"
        if watch.first < 0:
            return errors.COMPACTED.message
        if watch.start == watch.end:
            return EMPTY_RANGE
        self._call.service.check_range(self._call.keyspace, "read", watch.start, watch.end)
        if watch.id and watch.id in self._watches:
            return DUPLICATE_ID
        if len(self._watches) >= STREAM_WATCHES_MAX:
            return f"kvstore: a stream has at most {STREAM_WATCHES_MAX:,} watches"
        return ""

    async def _cancel(self, watch_id: int, read: Awaitable[Described]) -> None:
        """As in etcd, this needs no leader, and an unknown id gets no response."""
        if (watch := self._watches.get(watch_id)) is not None:
            revision = 0
            if self._call.has_leader():
                with suppress(RpcError):
                    revision = (await read).revision
            self._end(watch, revision)

    async def _request_progress(self, read: Awaitable[Described]) -> None:
        now: Described = await self._result(read, Describe(0))
        if not self._progress:
            self._tasks.spawn(self._report_progress())
        self._progress.append(now.revision)

    async def _report_progress(self) -> None:
        """This polls, so that a write costs nothing for the watches that it does not concern."""
        delay = PROGRESS_POLL_SECONDS_MIN
        while self._progress:
            await self._drain()
            slowest = min(self._watches.values(), key=attrgetter("reached"), default=None)
            reached = float("inf") if slowest is None else slowest.reached
            while self._progress and (revision := max(self._progress[0], self._revision)) <= reached:
                self._progress.popleft()
                self.send(pb.WatchResponse(watch_id=NO_WATCH), revision)
            if self._progress and slowest is not None:
                if delay >= REPLICA_WAIT_SECONDS:
                    slowest.expect(self._progress[-1])
                await asyncio.sleep(delay)
                delay = min(2 * delay, PROGRESS_POLL_SECONDS_MAX)

    # -- output

    def send(self, response: Message, revision: int, events: bytes = b"") -> None:
        if not self._failed.done():
            self._revision = max(self._revision, revision)
            response.header.CopyFrom(self._call.header(revision))
            message = Composed(response, "events", [events]) if events else response
            if self._fragmented is None or self._fragmented.id == response.watch_id:
                self._stream.send(message)
            else:
                self._postponed.append(message)

    async def _drain(self) -> None:
        await self._stream.drain()
        while self._fragmented is not None:
            await self._unfragmented.wait()
            await self._stream.drain()

    def watch_count(self) -> int:
        return len(self._watches)

    def has_room(self, watch: EtcdWatch) -> bool:
        if self._fragmented is None and self._stream.has_room():
            return True
        if not self._blocked:
            self._tasks.spawn(self._resume_blocked())
        self._blocked[watch.id] = None
        return False

    async def _resume_blocked(self) -> None:
        await self._drain()
        blocked, self._blocked = self._blocked, {}
        for watch in filter(None, map(self._watches.get, blocked)):
            watch.resume()

    # -- divided revisions

    async def _send_divided(self, watch: EtcdWatch, revision: int) -> None:
        """Send the revision to a watch that has no watcher, and open one after it."""
        watch.advance(revision - 1)
        try:
            async with self._dividing:
                await self._stream.drain()
                if revision >= watch.first and self._is_open(watch):
                    wanted = watch.selection(revision)
                    await (self._send_fragments if wanted.options.fragment else self._send_whole)(watch, wanted)
        except RpcError as error:
            if error.kind is errors.COMPACTED:
                await self._end_compacted(watch)
            elif error.status in (Status.UNAVAILABLE, Status.UNAUTHENTICATED):
                raise
            else:
                self._end(watch, cancel_reason=_reason(error))
        else:
            watch.advance(revision)
            self._interrupt(watch)
        finally:
            if self._fragmented is watch:
                self._end_fragments()

    async def _read_changes(self, operation: ReadChanges) -> ChangePage:
        page: ChangePage = await self._result(self._batcher.read(self._call, operation), operation)
        return page

    async def _send_whole(self, watch: EtcdWatch, wanted: Selection) -> None:
        async with self._large.whole(self._call, self._read_changes, wanted) as events:
            if events is None:
                # Clients list again, or resume at `compact_revision`, which must therefore be past this revision.
                self._end(watch, compact_revision=wanted.revision + 1, cancel_reason=REVISION_TOO_LARGE)
            elif events:
                await self._drain()
                self._send_events(watch, wanted.revision, events, more=False)
                await self._stream.drain()

    async def _send_fragments(self, watch: EtcdWatch, wanted: Selection) -> None:
        rest: Selection | None = wanted
        while rest is not None and self._is_open(watch):
            events, rest = await self._large.fragment(self._call, self._read_changes, rest)
            if events:
                self._send_events(watch, wanted.revision, events, more=rest is not None)
            if rest is not None:
                self._fragmented = watch
                self._unfragmented.clear()
                await self._stream.drain()

    def _send_events(self, watch: EtcdWatch, revision: int, events: list[bytes], *, more: bool) -> None:
        if self._is_open(watch) and not self._failed.done():
            revision = max(revision, watch.current)
            self._revision = max(self._revision, revision)
            head = pb.WatchResponse(header=self._call.header(revision), watch_id=watch.id, fragment=more)
            self._stream.send(Composed(head, "events", events))

    def _end_fragments(self) -> None:
        self._fragmented, postponed, self._postponed = None, self._postponed, []
        self._unfragmented.set()
        for message in postponed:
            self._stream.send(message)

    def _is_open(self, watch: EtcdWatch) -> bool:
        return self._watches.get(watch.id) is watch

    # -- watches that fail

    def on_end(self, watch: EtcdWatch, error: KVError) -> None:
        if fatal := _stream_error(error):
            self._fail(fatal)
        elif isinstance(error, DividedRevision):
            self._tasks.spawn(self._send_divided(watch, error.revision))
        elif isinstance(error, Compacted):
            self._tasks.spawn(self._end_compacted(watch))
        elif error.is_final or isinstance(error, Overloaded):
            # Overloaded means too many watches.
            self._end(watch, cancel_reason=_reason(errors.rpc_error(error)))
        else:
            self._interrupt(watch)

    def _interrupt(self, watch: EtcdWatch) -> None:
        if not self._interrupted:
            self._tasks.spawn(self._reopen())
        self._interrupted.append(watch)

    async def _reopen(self) -> None:
        await asyncio.sleep(RETRY_SECONDS)
        interrupted, self._interrupted = self._interrupted, []
        for watch in interrupted:
            if self._is_open(watch):
                try:
                    watch.open(self._call)
                except KVError as error:
                    self.on_end(watch, error)

    async def _end_compacted(self, watch: EtcdWatch) -> None:
        operation = ReadChanges(0, watch.start, [(watch.start, UNLISTED)], watch.end)
        page = await self._read_changes(operation)
        if watch.reached < page.oldest <= watch.first:  # it starts in the future, and needs nothing that was dropped
            watch.begin(page.revision)
            self._interrupt(watch)
        else:
            self._end(watch, page.revision, compact_revision=page.oldest)

    def _end(self, watch: EtcdWatch, revision: int = 0, **fields: object) -> None:
        if self._is_open(watch):
            del self._watches[watch.id]
            watch.close()
            self.send(pb.WatchResponse(watch_id=watch.id, canceled=True, **fields), max(revision, self._revision))


def _stream_error(error: KVError) -> RpcError | None:
    """The error for the whole stream, if the client has to authenticate again or move to another node."""
    if isinstance(error, NodeStopping):
        return errors.STOPPED()
    return errors.rpc_error(error) if isinstance(error, Unauthenticated) else None


def _reason(error: RpcError) -> str:
    """Go's rendering of a gRPC error, which clients compare `cancel_reason` with."""
    return f"rpc error: code = {error.status.name.title().replace('_', '')} desc = {error.message}"

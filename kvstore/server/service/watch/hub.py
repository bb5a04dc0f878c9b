"""All watches of a node: admits them, rechecks their access, and reports progress.

Invariant: an open watch has no task or timer of its own, and a node without watches has none at all.
Invariant: a watch ends within TICK_SECONDS after this node learns that its caller may no longer read the range.
Invariant: keyspaces share the node's watches and their buffers, and none can take all of either.
"""

import asyncio
import logging
from dataclasses import dataclass, field
from functools import partial

from kvstore.base.errors import Invalid, KVError, ShareExceeded, TooLarge, Unavailable
from kvstore.base.limits import DEADLINE_MS_MAX, LONG_KEY_BYTES_MAX
from kvstore.base.resume_token import origin_of
from kvstore.base.tasks import Tasks
from kvstore.operations import Delta, ReadChanges, Scan
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.requests import ReplyTo
from kvstore.server.resources.long_work import finish
from kvstore.server.resources.pool import BEGUN, BULK, Pool
from kvstore.server.router.router import ShardRouter
from kvstore.server.service.authenticator import Caller
from kvstore.server.service.gate import Gate
from kvstore.server.service.principal import Principal
from kvstore.server.service.watch.keyspace import KeyspaceWatches
from kvstore.server.service.watch.source import Source
from kvstore.server.service.watch.tail import Tail
from kvstore.server.service.watch.watcher import RevisionWatch, Sink, Watcher
from kvstore.wire.stream import Poll, Watch

logger = logging.getLogger(__name__)

NODE_WATCHES_MAX = 100_000  # so one keyspace can have 50,000
TICK_SECONDS = 0.5
PROGRESS_SECONDS = 5.0
PROGRESS_SECONDS_MAX = 30.0
PROGRESS_PER_SECOND = 400  # more watches than this rate allows get progress less often
REQUESTED_PROGRESS_SECONDS = 1.0
STOPPING = "the node is stopping; try another node"


@dataclass(slots=True)
class _Access:
    """One caller's watchers, and the grants that they were last checked against."""

    principal: Principal | None = None
    watchers: dict[Watcher, None] = field(default_factory=dict)


class NodeStopping(Unavailable):
    """Ends the watches of a node that is stopping. To clients it is a plain UNAVAILABLE."""


class WatchHub:
    def __init__(
        self, multiraft: MultiRaft, environment: Environment, router: ShardRouter, gate: Gate, cluster: str
    ) -> None:
        self._environment = environment
        self._router = router
        self._gate = gate
        self._cluster = cluster
        self._tail = Tail(multiraft, router, self._publish)
        self._tasks = Tasks(self._on_crash)
        self._keyspaces: dict[int, KeyspaceWatches] = {}
        self._watchers: dict[Watcher, KeyspaceWatches | None] = {}  # None until the keyspace is known
        self._opening: dict[Watcher, asyncio.Task[None]] = {}
        self._callers: dict[Caller, _Access] = {}
        self._watches = Pool(NODE_WATCHES_MAX)  # by keyspace name, like the next two
        self._memory = environment.memory.open_watches
        self._buffers = environment.memory.watches  # a reader that keeps up gets one frame more
        self._ticker: asyncio.Task[None] | None = None
        self._stopping = False
        environment.metrics.add_gauge("kvstore_watches", lambda: {"": len(self._watchers)})
        environment.metrics.add_gauge("kvstore_keyspace_watches", self._counts)

    def open(self, request: Watch, caller: Caller, sink: Sink) -> Watcher:
        """Begin to open a watch; the sink gets the outcome later. Raises KVError."""
        if max(len(request.start), len(request.end)) > LONG_KEY_BYTES_MAX:
            raise TooLarge(f"a range bound exceeds {LONG_KEY_BYTES_MAX} bytes")
        if request.end and request.start >= request.end:
            raise Invalid("the start of a watched range must be less than its end")
        if self._stopping:
            raise NodeStopping(STOPPING)
        watcher = Watcher(request, caller, sink, self._on_close, self._buffers)
        self._authorize(watcher)  # before the lookup, which would reveal whether the keyspace exists
        self._admit(watcher)
        self._watchers[watcher] = None
        self._callers.setdefault(caller, _Access()).watchers[watcher] = None
        self._opening[watcher] = self._tasks.spawn(self._open(watcher))
        self._start_ticking()
        return watcher

    def _admit(self, watcher: Watcher) -> None:
        """Streams with many watches get half of the memory, so they leave room for others in their keyspace."""
        name, lane = watcher.request.keyspace, BULK if watcher.is_one_of_many else BEGUN
        if not self._watches.allows(name, watcher.weight):
            problem = "this node serves no more watches of the keyspace"
        elif self._memory.admit(name, watcher.size, lane) is None:
            problem = "this node's memory budget has no room for more watches of the keyspace"
        elif self._buffers.admit(name) is None:
            problem = "the keyspace's watches on this node have too many unread changes"
        else:
            self._watches.add(name, watcher.weight)
            self._memory.add(name, watcher.size)
            return
        if (number := self._router.keyspaces.numbers().get(name)) is not None:
            self._environment.metrics.keyspace_shed[number] += watcher.weight
        raise ShareExceeded(problem)

    def _counts(self) -> dict[str, float]:
        watched, numbers = self._keyspaces, self._router.keyspaces.numbers()
        return {name: watched[number].count if number in watched else 0 for name, number in numbers.items()}

    def poll(self, frame: Poll, operation: ReadChanges, reply: ReplyTo) -> None:
        self._tail.poll(frame, operation, reply)
        self._start_ticking()

    def stop(self) -> None:
        """End all watches with a fresh position and a retryable error, and refuse new ones."""
        self._stopping = True
        self._tail.end_polls()
        for keyspace in self._keyspaces.values():
            keyspace.feed.drain()
            finish(keyspace.feed.report_progress(keyspace.feed.groups.values()))
        self._end_all(NodeStopping(STOPPING))

    async def close(self) -> None:
        self.stop()
        await self._tasks.close()

    async def _open(self, watcher: Watcher) -> None:
        request = watcher.request
        try:
            number = await self._router.keyspace_number(request.keyspace)
            if not isinstance(request, RevisionWatch):  # whose caller's read was charged
                self._gate.admit(number, [Scan(0, request.start, request.end)], write=False, caller=watcher.caller)
            else:  # but not again when it is reopened
                self._gate.tenants.require_restored(number)
            keyspace = self._keyspace(number)
            self._watchers[watcher] = keyspace
            await keyspace.open(watcher, min(max(request.timeout_ms, 1), DEADLINE_MS_MAX) / 1_000)
        except KVError as error:
            watcher.close(error)
        finally:
            self._opening.pop(watcher, None)

    def _keyspace(self, number: int) -> KeyspaceWatches:
        if number not in self._keyspaces:
            self._keyspaces[number] = KeyspaceWatches(
                origin_of(self._cluster, number),
                Source(number, self._router, self._tail, partial(self._gate.tenants.is_etcd, number)),
                self._tasks,
                self._environment.metrics,
                partial(self._gate.tenants.admit, number, [Scan(0, b"", b"")], write=False),
            )
        return self._keyspaces[number]

    def _on_close(self, watcher: Watcher) -> None:
        self._watches.add(watcher.request.keyspace, -watcher.weight)
        self._memory.add(watcher.request.keyspace, -watcher.size)
        if (task := self._opening.pop(watcher, None)) is not None:
            task.cancel()
        if (keyspace := self._watchers.pop(watcher)) is not None:
            keyspace.remove(watcher)
        del self._callers[watcher.caller].watchers[watcher]
        if not self._callers[watcher.caller].watchers:
            del self._callers[watcher.caller]

    def _publish(self, keyspace: int, deltas: list[Delta]) -> None:
        if keyspace in self._keyspaces:
            self._keyspaces[keyspace].feed.publish(deltas)
            if not deltas:  # the replica left a gap
                self._keyspaces[keyspace].pollers.tick()

    def _on_crash(self, error: BaseException) -> None:
        """A watch that depended on the task would stall silently, so all must resume."""
        logger.error("a watch task failed", exc_info=error)
        self._end_all(Unavailable("the watch failed on this node; resume it"))

    def _end_all(self, error: KVError) -> None:
        for watcher in list(self._watchers):
            watcher.close(error)

    # -- periodic work

    def _start_ticking(self) -> None:
        if (self._ticker is None or self._ticker.done()) and not self._stopping:
            self._ticker = self._tasks.spawn(self._tick())

    async def _tick(self) -> None:
        tick = 0
        while self._watchers or self._keyspaces or not self._tail.is_idle:
            await asyncio.sleep(TICK_SECONDS)
            tick += 1
            self._check_callers()
            for number, keyspace in list(self._keyspaces.items()):
                keyspace.pollers.tick()
                self._tick_keyspace(number, keyspace, tick)
                if not keyspace.weight and not keyspace.pollers:
                    del self._keyspaces[number]
            if tick % 10 == 0:
                self._tail.expire()

    def _tick_keyspace(self, number: int, keyspace: KeyspaceWatches, tick: int) -> None:
        feed = keyspace.feed
        try:
            retention = self._gate.tenants.active(number).history_seconds
        except KVError as error:
            for watcher in [one for group in feed.groups.values() for one in group.watchers]:
                watcher.close(error)
            return
        spread = min(max(PROGRESS_SECONDS, keyspace.weight / PROGRESS_PER_SECOND), PROGRESS_SECONDS_MAX)
        usual, requested = (
            max(1, int(min(seconds, retention / 4 or seconds) / TICK_SECONDS))
            for seconds in (spread, REQUESTED_PROGRESS_SECONDS)
        )
        keyspace.report_progress(
            [one for one in feed.groups.values() if (tick + one.number) % (requested if one.progress else usual) == 0]
        )

    def _check_callers(self) -> None:
        if self._gate.authorizer is None:
            return
        for caller, access in list(self._callers.items()):
            principal = self._gate.authorizer.principal(caller)
            if principal is None or principal is not access.principal:
                access.principal = principal
                for watcher in list(access.watchers):
                    try:
                        self._authorize(watcher)
                    except KVError as error:
                        watcher.close(error)

    def _authorize(self, watcher: Watcher) -> None:
        if self._gate.authorizer is not None:
            request = watcher.request
            self._gate.authorizer.check_range(watcher.caller, request.keyspace, "read", request.start, request.end)

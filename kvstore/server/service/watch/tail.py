"""Collects the changes that local replicas apply, and serves them to the Polls of other nodes.

Invariant: the observer runs inside apply, so it only queues.
Invariant: a replica is observed only while some node keeps asking for it.
"""

import asyncio
from collections.abc import Callable
from functools import partial

from kvstore.base.errors import Code
from kvstore.base.ids import SYSTEM_KEYSPACE
from kvstore.base.position import Position
from kvstore.base.shards import user_bounds
from kvstore.operations import ChangePage, Delta, Failure, ReadChanges
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.replica.requests import ReplyTo, refusal
from kvstore.server.router.router import ShardRouter
from kvstore.server.service.watch.deltas import lowest, next_page
from kvstore.server.service.watch.recent import Recent
from kvstore.server.state.shard import ShardState
from kvstore.wire.stream import Poll, Refused, Results

OBSERVE_SECONDS = 10.0
WAIT_MS_MAX = 2_000
WAITING_MAX = 256  # polls per shard; each node needs one
NODES_WAITING_MAX = 2 * WAITING_MAX  # the nodes' own polls have no principal, so clients cannot crowd them out
ANSWERED_AT_ONCE = 4  # polls that one change always answers; once its slice is used up, each other one takes a turn
COMMIT_SECONDS = 0.002  # how long a commit index waits for an append to carry it to followers with watches


class Tail:
    def __init__(self, multiraft: MultiRaft, router: ShardRouter, publish: Callable[[int, list[Delta]], None]) -> None:
        self.recent = Recent(multiraft.environment.memory.recent_changes_bytes)
        self._multiraft = multiraft
        self._router = router
        self._publish = publish
        self._loop = asyncio.get_running_loop()
        self._queued: dict[int, list[Delta]] = {}  # by keyspace
        self._observed: dict[int, float] = {}  # by shard: until when
        self._polled: dict[tuple[int, bytes], tuple[int, float]] = {}  # by keyspace and start key: shard, until when
        self._waiting: dict[int, dict[Callable[[], None], asyncio.TimerHandle]] = {}  # by shard
        self._committed: dict[int, None] = {}  # shards whose followers are about to be sent the commit index

    @property
    def is_idle(self) -> bool:
        return not (self._observed or self.recent.size)

    def state_of(self, shard: int) -> ShardState | None:
        replica = self._router.replica(shard)
        return None if replica is None or replica.failed else replica.state

    def observe(self, shard: int) -> ShardState | None:
        """Collect the changes of the local replica, if there is one, for the next OBSERVE_SECONDS."""
        state = self.state_of(shard)
        if state is not None:
            self._observed[shard] = self._loop.time() + OBSERVE_SECONDS
            state.observer = partial(self._on_applied, state.descriptor.keyspace)
        return state

    def expire(self) -> None:
        """Stop observing unused replicas, including those that inherited an observer in a split or merge."""
        now = self._loop.time()
        self.recent.trim(now)
        self._polled = {key: entry for key, entry in self._polled.items() if entry[1] > now}
        known, self._observed = self._observed, {}
        for shard, replica in self._multiraft.core.replicas.items():
            if replica.state is not None and replica.state.observer is not None:
                if (until := known.get(shard, now + OBSERVE_SECONDS)) > now:
                    self._observed[shard] = until
                else:
                    replica.state.observer = None

    def _on_applied(self, keyspace: int, delta: Delta | None) -> None:
        if not self._queued:
            self._router.after_iteration(self._flush)
        queued = self._queued.setdefault(keyspace, [])
        if delta is not None:  # unreported changes leave a gap in the revisions, which the poller finds
            queued.append(delta)

    def _flush(self) -> None:
        queued, self._queued = self._queued, {}
        now = self._loop.time()
        for keyspace, deltas in queued.items():
            for delta in deltas:
                self.recent.add(keyspace, delta, now)
            self._publish(keyspace, deltas)
            for start in [delta.start for delta in deltas] or [b""]:
                if (polled := self._polled.get((keyspace, start))) is not None:
                    self._wake(polled[0])
                    if not self._committed:
                        self._loop.call_later(COMMIT_SECONDS, self._send_commits)
                    self._committed[polled[0]] = None

    def _send_commits(self) -> None:
        shards, self._committed = self._committed, {}
        for replica in map(self._router.replica, shards):
            if replica is not None and replica.is_leader and replica.raw.commit == replica.raw.last_index:
                replica.raw.tell_commit()
                self._multiraft.mark(replica)

    # -- polls

    def poll(self, frame: Poll, operation: ReadChanges, reply: ReplyTo) -> None:
        """Answer from memory or history. If the caller has every change, first wait for another."""
        shard = frame.shard
        state = self.observe(shard)
        if state is None or state.descriptor.version != frame.version:
            return self._read(frame, operation, reply)
        start, end = user_bounds(state.descriptor)
        self._polled[state.descriptor.keyspace, start] = (shard, self._observed[shard])
        reached = lowest(Position(operation.pieces, operation.end), start, end)
        if frame.wait_ms <= 0 or reached is None or reached < state.revision:
            return self._answer(frame, operation, reply)
        waiting = self._waiting.setdefault(shard, {})
        if len(waiting) >= (WAITING_MAX if frame.principal else NODES_WAITING_MAX):
            return reply(refusal(frame.id, Code.OVERLOADED, "too many polls are waiting for this shard"))
        answer = partial(self._answer, frame, operation, reply)
        waiting[answer] = self._loop.call_later(min(frame.wait_ms, WAIT_MS_MAX) / 1_000, self._wake, shard)
        return None

    def end_polls(self) -> None:
        for shard in list(self._waiting):
            self._wake(shard)

    def _wake(self, shard: int) -> None:
        if not (waiting := self._waiting.pop(shard, None)):
            return
        state, work = self.state_of(shard), self._router.environment.long_work
        keyspace = SYSTEM_KEYSPACE if state is None else state.descriptor.keyspace
        slices = work.slices(keyspace)
        for number, (answer, timer) in enumerate(waiting.items()):
            timer.cancel()
            if number >= ANSWERED_AT_ONCE and slices.used_up:
                work.jobs.next_slice(keyspace).add_done_callback(partial(_call, answer))
            else:
                answer()

    def _answer(self, frame: Poll, operation: ReadChanges, reply: ReplyTo) -> None:
        def on_read(answer: Results | Refused) -> None:
            if isinstance(answer, Results) and isinstance(answer.results[0], Failure):
                # Without history, a write that was applied during the read is only in memory.
                self._router.after_iteration(lambda: reply(self._from_memory(frame, operation) or answer))
            else:
                reply(answer)

        if (found := self._from_memory(frame, operation)) is not None:
            reply(found)
        else:
            self._read(frame, operation, on_read)

    def _read(self, frame: Poll, operation: ReadChanges, reply: ReplyTo) -> None:
        self._router.read(frame, [operation], reply)
        self._router.begin_reads_soon()

    def _from_memory(self, frame: Poll, operation: ReadChanges) -> Results | None:
        state = self.state_of(frame.shard)
        if state is None or state.descriptor.version != frame.version:
            return None
        position = Position(operation.pieces, operation.end)
        # The page is clipped to the position, which is the range that the caller was authorized for.
        deltas = self.recent.after(state.descriptor.keyspace, position, *user_bounds(state.descriptor))
        etcd = state.settings is not None and state.settings.etcd  # the caller's frontier must stay one revision
        page = next_page(position, deltas, previous=operation.previous, divide=not etcd)
        if not page:
            return None
        return Results(frame.id, 0, [ChangePage(page, True, *user_bounds(state.descriptor), state.revision)])


def _call(answer: Callable[[], None], _turn: object) -> None:
    answer()

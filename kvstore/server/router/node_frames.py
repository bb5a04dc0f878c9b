"""Divides Gets and Writes frames among the shards that this node leads.

Each shard stages its part of a Writes as an ordinary Mutate, so sessions, locks and admission control apply as usual.

Invariant: each operation gets exactly one result. It is HANDED_BACK only if this attempt can never take effect.
Invariant: a finished write waits at most 2 * GATHER_SECONDS for the other shards of its frame.
"""

import asyncio
from collections.abc import Callable

import msgspec

from kvstore.operations import Failure, Get, Mutation, Result, encode
from kvstore.server.config.node import ReadMode
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.multiraft.reads.gets import read_in_steps
from kvstore.server.multiraft.reads.led_shards import LedShard
from kvstore.server.replica.requests import Answer, ReplyTo
from kvstore.server.router.local import overloaded, queue_read, stage_write
from kvstore.server.state.reader import STEP_KEYS
from kvstore.wire.stream import HANDED_BACK, LINEARIZABLE, Gets, Mutate, Read, Refused, Results, Writes, Written

GATHER_SECONDS = 0.05

WrittenTo = Callable[[Written | Refused, bool], None]
"""Takes a reply, and whether it is the frame's last."""


class NodeFrames:
    def __init__(self, multiraft: MultiRaft, stamp_ms: Callable[[], int]) -> None:
        self._multiraft = multiraft
        self._stamp_ms = stamp_ms
        self._gathering: dict[_Gather, bool] = {}  # whether `_release_overdue` has seen it
        self._timer_set = False

    def get(self, frame: Gets, reply: ReplyTo) -> None:
        """Respond at once, or queue the frame until `begin_reads`."""
        multiraft = self._multiraft
        if multiraft.environment.config.read_mode == ReadMode.LEASE:
            reply(Results(frame.id, 0, self._get_by_lease(frame)))
        else:
            multiraft.core.gets.add(frame, reply)

    def _get_by_lease(self, frame: Gets) -> list[Result]:
        """A shard with a valid leader lease responds at once. Any other begins a round, which renews the lease."""
        if len(frame.keys) > STEP_KEYS:
            return read_in_steps(frame, lambda part, _: self._get_by_lease(part))
        results: list[Result] = [HANDED_BACK] * len(frame.keys)
        for shard, positions in self._divide(frame.keyspace, frame.keys).items():
            if shard is None:
                continue
            answers: list[Answer] = []
            part = Read(0, shard.descriptor.id, shard.descriptor.version, 1, LINEARIZABLE, msgspec.Raw())
            if overloaded(shard.replica, part) is None:
                gets = [Get(0, frame.keys[position]) for position in positions]
                queue_read(self._multiraft, shard.replica, part, [*gets], answers.append)
            if answers and isinstance(answers[0], Results):
                for position, result in zip(positions, answers[0].results, strict=True):
                    results[position] = result
        return results

    def write(self, frame: Writes, operations: list[Mutation], principal: str, reply: WrittenTo) -> None:
        parts = self._divide(frame.keyspace, [one.key for one in operations])  # type: ignore[union-attr]  # KEY_WRITES
        gather = _Gather(frame.id, list(parts.values()), len(operations), reply, self._stamp_ms, self._gathering)
        multiraft, on_answer, whole = self._multiraft, gather.on_answer, len(parts) == 1
        shared = (frame.timeout_ms, frame.session, frame.low, frame.issued_at)
        for number, (shard, positions) in enumerate(parts.items()):
            if shard is None:
                on_answer(Results(number, 0, [HANDED_BACK] * len(positions)))
                continue
            own = operations if whole else [operations[position] for position in positions]
            encoded = frame.operations if whole else msgspec.Raw(encode(own))
            part = Mutate(number, shard.descriptor.id, shard.descriptor.version, *shared, encoded)
            part.principal = principal
            if (refused := overloaded(shard.replica, part)) is not None:
                on_answer(refused)
            else:
                stage_write(multiraft, shard.replica, part, own, on_answer)
        if gather.missing and not whole:
            gather.send_finished()  # what was handed back need not wait for a commit
            self._gathering[gather] = False
            self._set_timer()

    def _divide(self, keyspace: int, keys: list[bytes]) -> dict[LedShard | None, list[int]]:
        """The positions of each shard's keys."""
        parts: dict[LedShard | None, list[int]] = {}
        for position, shard in enumerate(self._multiraft.core.gets.shards.locate(keyspace, keys)):
            if shard in parts:
                parts[shard].append(position)
            else:
                parts[shard] = [position]
        return parts

    def _set_timer(self) -> None:
        if self._gathering and not self._timer_set:
            self._timer_set = True
            asyncio.get_running_loop().call_later(GATHER_SECONDS, self._release_overdue)

    def _release_overdue(self) -> None:
        self._timer_set = False
        for gather, seen in list(self._gathering.items()):
            if seen:
                del self._gathering[gather]
                gather.overdue = True
                gather.send_finished()
            else:
                self._gathering[gather] = True
        self._set_timer()


class _Gather:
    """Collects the answers to the parts of one Writes. A part's frame id is its index in `parts`."""

    __slots__ = (
        "_count", "_gathering", "_id", "_parts", "_positions", "_reply", "_results", "_stamp_ms", "missing", "overdue",
    )  # fmt: skip

    def __init__(
        self,
        frame_id: int,
        parts: list[list[int]],
        count: int,
        reply: WrittenTo,
        stamp_ms: Callable[[], int],
        gathering: dict[_Gather, bool],
    ) -> None:
        self._id = frame_id
        self._parts = parts
        self._count = count
        self._reply = reply
        self._stamp_ms = stamp_ms
        self._gathering = gathering
        self._positions: list[int] = []  # of the results that are not sent yet
        self._results: list[Result] = []
        self.missing = len(parts)
        self.overdue = False  # answers no longer wait for each other

    def on_answer(self, answer: Answer) -> None:
        positions = self._parts[answer.id]
        self._positions += positions
        if isinstance(answer, Results):
            self._results += answer.results
        else:
            result = HANDED_BACK if answer.definite else Failure(answer.code, answer.message, False, answer.reason)
            self._results += [result] * len(positions)
        self.missing -= 1
        if not self.missing or self.overdue:
            self._gathering.pop(self, None)
            self.send_finished()

    def send_finished(self) -> None:
        positions, results = self._positions, self._results
        if not positions:
            return
        self._positions, self._results = [], []
        if len(positions) < self._count:
            self._reply(Written(self._id, self._stamp_ms(), results, positions), not self.missing)
            return
        if len(self._parts) > 1:
            for position, result in zip(positions, results.copy(), strict=True):
                results[position] = result
        self._reply(Written(self._id, self._stamp_ms(), results), True)

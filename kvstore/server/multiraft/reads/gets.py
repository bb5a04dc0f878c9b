"""Serves Gets frames: one queue and one ReadIndex round for all shards and connections of a node.

Only the steady state is handled here. Any other key is handed back, and the client repeats it in a Read, which waits,
redirects, and collects the support epochs that this path needs (read_index.py).

Why a get is linearizable (Raft thesis, section 6.4). These steps happen in order, between its arrival and its reply:

1. `_begin` records the term T and commit index I of its shard, whose leader has committed an entry in T. So I covers
   every write that was committed in a term up to T before the get arrived.
2. A probe goes to nodes that form a quorum with this one. `_confirmed` requires each to reply with the support epoch
   under which its replica follows us in T. None had left T when it replied, so no later term had a leader when the get
   arrived. I therefore covers all writes completed by then, and all that an earlier read returned.
3. `_serve` reads state that has applied at least I, and only committed entries. It checks in the same synchronous step
   that the shard still has the key's range, is not frozen for a merge, and holds no lock on the key. While apply is
   behind, an earlier state does as well if none of the entries up to I can change the key.

Clocks decide only when a round begins and when keys are handed back.

Invariant: a frame joins only a round that begins after it arrived, and gets exactly one reply.
Invariant: a node that does not reply delays at most ROUNDS_MAX rounds. Later ones leave out the shards that need it.
"""

from collections import deque
from collections.abc import Callable, Mapping

import msgspec

from kvstore.base.errors import DamagedRecord
from kvstore.base.limits import KEY_BYTES_MAX, SLICE_SECONDS, STREAM_REPLY_BYTES_MAX
from kvstore.base.shards import keyspace_prefix
from kvstore.operations import Found, Get, Result
from kvstore.server.multiraft.outbox import Outbox
from kvstore.server.multiraft.reads.led_shards import LedShard, LedShards
from kvstore.server.multiraft.reads.rounds import ReadRounds
from kvstore.server.multiraft.reads.shared_rounds import SharedRounds
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.frames import check_features
from kvstore.server.replica.read_queue import ROUNDS_MAX
from kvstore.server.replica.replica import Replica
from kvstore.server.replica.requests import ReplyTo
from kvstore.server.state.locks import LOCKED
from kvstore.server.state.reader import STEP_KEYS
from kvstore.wire.stream import HANDED_BACK, Gets, Results

WAITING_KEYS_MAX = 8_192  # more are handed back, and meet their own shard's admission control
OVERLAP_MS = 3  # a second round begins only if the first takes this long; until then, frames accumulate
APPLY_WAIT_MS = 5  # how long a round may wait for a shard to apply its read index
REPLY_WAIT_MS_MIN = 50  # how long it waits for a node, depending on recent reply times
REPLY_WAIT_MS_MAX = 250

_Waiting = tuple[Gets, list[LedShard | None], ReplyTo]
_Claim = tuple[LedShard, int, int, dict[int, str]]
"""A shard, its term and read index, and the voters that must confirm them (replica id -> node)."""
_Partly = dict[LedShard | None, list[frozenset[bytes]]]
"""The shards that can serve only some keys, because they have locks or have yet to apply changes of these."""


class _Round(msgspec.Struct, gc=False, eq=False):
    since_ms: int  # arrival of its first frame
    began_ms: int
    frames: deque[_Waiting]
    claims: list[_Claim]
    missing: set[str]  # nodes that it still waits for
    epochs: dict[str, int]  # by node that has replied
    counts: dict[LedShard | None, int]  # keys by shard; emptied once they are recorded
    probe: int = 0
    confirmed_ms: int = 0  # when it stopped waiting for nodes


class GetQueue:
    """Synchronous. The driver calls `advance` whenever `due` is set."""

    def __init__(
        self, environment: Environment, replicas: Mapping[int, Replica], voters: ReadRounds, probes: SharedRounds
    ) -> None:
        self.due = False
        self.shards = LedShards()
        self._environment = environment
        self._clock = environment.clock
        self._replicas = replicas
        self._voters = voters
        self._probes = probes
        self._waiting: deque[_Waiting] = deque()
        self._waiting_keys = 0
        self._waiting_since_ms = 0
        self._rounds: list[_Round] = []
        self._silent: set[str] = set()  # nodes that missed a probe and have answered none since
        self._closed = False

    @property
    def waiting_frames(self) -> int:
        return len(self._waiting)

    def add(self, frame: Gets, reply: ReplyTo) -> None:
        if self._waiting_keys >= WAITING_KEYS_MAX or self._closed:
            reply(_handed_back(frame))
            return
        if not self._waiting:
            self._waiting_since_ms = self._clock.boot_ms()
        self._waiting.append((frame, self.shards.locate(frame.keyspace, frame.keys), reply))
        self._waiting_keys += len(frame.keys)
        if not self._rounds or self._may_overlap():
            self.due = True

    def on_reply(self, node: str, probe: int, epoch: int) -> None:
        """A reply to a probe of this process. It counts for the rounds that began no later than that probe."""
        self._silent.discard(node)
        for round_ in self._rounds:
            if round_.probe <= probe and node in round_.missing:
                round_.missing.remove(node)
                round_.epochs[node] = epoch
                if not round_.missing:
                    round_.confirmed_ms = self._clock.boot_ms()
                    self._voters.answer_time.add(round_.confirmed_ms - round_.began_ms)
                    self.due = True

    def tick(self, now_ms: int) -> None:
        """Stop waiting for overdue nodes. This replaces a timer per round or request."""
        self._voters.consolidate(self._replicas)
        for round_ in self._rounds:
            self.due = True
            wait_ms = min(max(REPLY_WAIT_MS_MIN, self._voters.answer_time.bound_ms), REPLY_WAIT_MS_MAX)
            if round_.missing and now_ms - round_.began_ms > wait_ms:
                self._voters.pass_over(round_.missing)
                self._silent |= round_.missing
                round_.missing.clear()
                round_.confirmed_ms = now_ms

    def advance(self, outbox: Outbox) -> None:
        """Serve the rounds that have their replies, and begin the next. `due` stays set if that needs another call."""
        self.due = False
        if self._rounds:
            self._rounds = [round_ for round_ in self._rounds if round_.missing or not self._serve(round_)]
        if self._waiting and (not self._rounds or self._may_overlap()):
            round_ = self._begin()
            if round_.missing:
                round_.probe, message = self._probes.next_probe()
                for node in sorted(round_.missing):
                    outbox.setdefault(node, []).append(message)
            if round_.missing or not self._serve(round_):
                self._rounds.append(round_)

    def close(self) -> None:
        self._closed = True
        for frames in (*[round_.frames for round_ in self._rounds], self._waiting):
            while frames:
                frame, _, reply = frames.popleft()
                reply(_handed_back(frame))

    def _may_overlap(self) -> bool:
        return len(self._rounds) < ROUNDS_MAX and self._clock.boot_ms() - self._rounds[-1].began_ms >= OVERLAP_MS

    def _begin(self) -> _Round:
        frames, self._waiting, self._waiting_keys = self._waiting, deque(), 0
        counts: dict[LedShard | None, int] = {}
        for _, shards, _ in frames:
            for shard in shards:
                counts[shard] = counts.get(shard, 0) + 1
        claims: list[_Claim] = []
        nodes: set[str] = set()
        for shard in counts:
            if shard is None:
                continue
            replica = shard.replica
            if replica.failed or replica.installing or replica.starting or replica.opening or replica.holds_requests:
                continue
            voters = self._voters.quorum(replica)
            index = replica.raw.shared_read_index(voters)
            if index is None or (self._silent and not self._silent.isdisjoint(voters.values())):
                continue
            claims.append((shard, replica.raw.term, index, voters))
            nodes.update(voters.values())
        return _Round(self._waiting_since_ms, self._clock.boot_ms(), frames, claims, nodes, {}, counts)

    def _serve(self, round_: _Round) -> bool:
        """Answer the round's frames. Return False if some must wait for the next Ready loop iteration."""
        readable: set[LedShard | None] = set()
        partly: _Partly = {}
        for shard, term, index, voters in round_.claims:
            replica = shard.replica
            state = replica.state
            if state is None or state.descriptor is not shard.descriptor or state.merging is not None:
                continue
            if replica.failed or state.is_passive or self._replicas.get(replica.group) is not replica:
                continue
            if not _confirmed(replica, term, voters, round_.epochs):
                continue
            if state.applied_index >= index:
                if state.locks.parts:
                    partly[shard] = []
                else:
                    readable.add(shard)
                if replica.reads.fresh_at_ms < round_.began_ms:
                    replica.reads.fresh_at_ms = round_.began_ms
            elif replica.apply_queue.entries and (
                keys := replica.proposals.keys_between(state.applied_index, index, term=term)
            ):
                partly[shard] = keys
            elif replica.raw.has_ready() and self._clock.boot_ms() - round_.began_ms < APPLY_WAIT_MS:
                self.due = True
                return False
        if round_.counts:
            self._record(round_, readable, partly)
        frames, perf = round_.frames, self._clock.perf
        until = perf() + SLICE_SECONDS
        while frames:
            frame, shards, reply = frames.popleft()
            read = self._read if len(shards) <= STEP_KEYS else self._read_in_steps
            reply(Results(frame.id, 0, read(frame, shards, readable, partly)))
            if frames and perf() > until:
                self.due = True
                return False
        return True

    def _record(self, round_: _Round, readable: set[LedShard | None], partly: _Partly) -> None:
        """Feed the load statistics and the slow log. A shard that hands its keys back counts them in the Read."""
        for shard, count in round_.counts.items():
            if shard is not None and (shard in readable or shard in partly):
                replica = shard.replica
                replica.count_reads(count)
                self._environment.metrics.keyspace_cost[shard.descriptor.keyspace] += count
                if replica.splits.key_sample.is_due(count):
                    replica.splits.key_sample.take([_gets_of(shard, round_.frames)])
        round_.counts.clear()
        slow = self._environment.slow
        if self._clock.boot_ms() - round_.since_ms >= slow.threshold_ms and round_.frames:
            first = round_.frames[0][1][0]
            slow.on_gets(
                0 if first is None else first.descriptor.id,
                [frame for frame, _, _ in round_.frames],
                since_ms=round_.since_ms,
                began_ms=round_.began_ms,
                confirmed_ms=round_.confirmed_ms,
            )

    def _read_in_steps(
        self, frame: Gets, shards: list[LedShard | None], readable: set[LedShard | None], partly: _Partly
    ) -> list[Result]:
        return read_in_steps(frame, lambda part, step: self._read(part, shards[step], readable, partly))

    def _read(
        self, frame: Gets, shards: list[LedShard | None], readable: set[LedShard | None], partly: _Partly
    ) -> list[Result]:
        keys = frame.keys
        if readable.issuperset(shards):
            prefix = keyspace_prefix(frame.keyspace)
            stored = [prefix + key for key in keys if len(key) <= KEY_BYTES_MAX]
            if len(stored) == len(keys):
                try:
                    found = self._environment.state_store.get_many(stored)
                except DamagedRecord:
                    pass  # find the key below
                else:
                    self._environment.metrics.reads_linearizable += len(keys)
                    return found  # type: ignore[return-value]  # lists are invariant
        wanted = set(keys)
        changed = {(shard, key) for shard, entries in partly.items() for one in entries for key in one & wanted}
        return [
            self._read_one(shard, key)
            if shard and (shard in readable or shard in partly) and (shard, key) not in changed
            else HANDED_BACK
            for key, shard in zip(keys, shards, strict=True)
        ]

    def _read_one(self, shard: LedShard, key: bytes) -> Result:
        """Read with all checks of a Read frame."""
        state, operations = shard.replica.state, [Get(0, key)]
        if state is None or check_features(0, operations, state, self._environment):
            return HANDED_BACK
        try:
            results = state.read(shard.descriptor.version, operations)
        except DamagedRecord as error:
            shard.replica.report_damage(error)
            return HANDED_BACK
        if results is None or results[0] is LOCKED:
            return HANDED_BACK
        self._environment.metrics.reads_linearizable += 1
        return results[0]


def read_in_steps(frame: Gets, read: Callable[[Gets, slice], list[Result]]) -> list[Result]:
    """Stop once the reply is full. Otherwise one frame could load a gigabyte of values that are never sent."""
    results: list[Result] = []
    size = 0
    while len(results) < len(frame.keys) and size < STREAM_REPLY_BYTES_MAX:
        step = slice(len(results), len(results) + STEP_KEYS)
        found = read(Gets(frame.id, frame.keyspace, frame.keys[step]), step)
        size += sum([len(one.value) for one in found if isinstance(one, Found)])
        results += found
    results += [HANDED_BACK] * (len(frame.keys) - len(results))
    return results


def _confirmed(replica: Replica, term: int, voters: dict[int, str], epochs: dict[str, int]) -> bool:
    for voter, node in voters.items():
        if node not in epochs or not replica.raw.has_support(voter, epochs[node], term=term):
            return False
    return not replica.installing


def _gets_of(shard: LedShard, frames: deque[_Waiting]) -> list[Get]:
    return [
        Get(0, key) for frame, shards, _ in frames for key, one in zip(frame.keys, shards, strict=True) if one is shard
    ]


def _handed_back(frame: Gets) -> Results:
    return Results(frame.id, 0, [HANDED_BACK] * len(frame.keys))

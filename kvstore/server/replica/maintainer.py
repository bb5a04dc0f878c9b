"""Stages the steps that a leader proposes by itself (state/maintenance.py). multiraft/upkeep.py decides when.

Invariant: a full disk, a full queue or a quota never refuses a step. Instead, few steps of a kind are pending at once.
Invariant: a step applies only at the shard version at which it was staged.
"""

from collections.abc import Callable

from msgspec.structs import replace

from kvstore.base.limits import ENTRY_OPERATIONS_MAX, MIB
from kvstore.base.versions import Feature
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.proposals import Proposals
from kvstore.server.replica.requests import Answer, WriteRequest
from kvstore.server.resources.pool import FINISHING
from kvstore.server.state.command import DecodedWrite, Maintain
from kvstore.server.state.history import Settings
from kvstore.server.state.maintenance import (
    RULES_0_5,
    RULES_0_7,
    RULES_NEWEST,
    Activate,
    Compact,
    Configure,
    CorrectTime,
    DeleteMore,
    DeleteMoreWatched,
    Expire,
    ExpireLeases,
    Step,
)
from kvstore.server.state.shard import ShardState

FULL_DISK_HISTORY_MS = 2_000  # enough for a watch to continue after a split or a leader change
FULL_DISK = Compact(FULL_DISK_HISTORY_MS, MIB)
DELETE_MEMTABLE_PART = 0.75  # below the size at which any write is refused


class Maintainer:
    __slots__ = ("_configuring", "_environment", "_pending", "_proposals", "_settled")

    def __init__(self, proposals: Proposals, environment: Environment) -> None:
        self._proposals = proposals
        self._environment = environment
        self._pending: list[type[Step]] = []
        self._configuring: tuple[int, int, Configure] | None = None  # (term, shard version, step) last staged
        self._settled: tuple[Settings | None, Settings | None] = None, None  # (wanted, current) that need no step

    def pending(self, kind: type[Step]) -> int:
        return self._pending.count(kind)

    def stage(self, state: ShardState, step: Step, done: Callable[[], None] = lambda: None) -> None:
        """`done` runs once the step is applied or given up. The caller marks the replica."""
        kind, group = type(step), state.group

        def reply(_: Answer) -> None:
            self._pending.remove(kind)
            self._environment.work.upkeep_wanted[group] = None
            done()

        command = Maintain.of(state.descriptor.version, [step])
        timers = len(step.timers) if isinstance(step, Expire | ExpireLeases) else 0
        request = WriteRequest(
            frame_id=0,
            reply=reply,
            deadline_ms=0,  # not enforced
            write=DecodedWrite(command, []),
            operations=timers,
            cost=ENTRY_OPERATIONS_MAX if isinstance(step, DeleteMore) else timers,  # for an entry of its own
            lane=FINISHING,
            bytes=len(command.operations) + 64,
            arrived_ms=self._environment.clock.boot_ms(),
        )
        self._pending.append(kind)
        self._proposals.add(request)

    def continue_delete(self, state: ShardState) -> None:
        """Stage the next step of the shard's large delete, unless it has to wait for a flush.

        One at a time: the event loop serves other shards while a step commits.
        """
        bytes_max = DELETE_MEMTABLE_PART * self._environment.memory.table_bytes_max
        is_pending = self.pending(DeleteMore) or self.pending(DeleteMoreWatched)
        if not is_pending and self._environment.state_store.table_bytes <= bytes_max:
            self.stage(state, DeleteMore() if state.observer is None else DeleteMoreWatched())

    def configure(self, state: ShardState, term: int) -> bool:
        """Activate the shard, or update its settings or time, if needed. Return whether that staged a step."""
        return self._correct_time(state) | self._configure(state, term)

    def _correct_time(self, state: ShardState) -> bool:
        time = self._environment.cluster_time
        last = time.corrections.last
        if last.stamp <= state.corrected.corrections.last.stamp or self.pending(CorrectTime):
            return False
        self.stage(state, CorrectTime(time.corrections, max(last.stamp, last.stamp_at(time.for_first_stamp()))))
        return True

    def _configure(self, state: ShardState, term: int) -> bool:
        wanted, current = self._environment.keyspace_settings.of(state.descriptor.keyspace), state.settings
        if wanted is None:
            return False
        if state.rules < RULES_NEWEST and state.rules < (rules := self._allowed_rules()):
            settings = wanted if current is None or _replaces(wanted, current) else current
            return self._stage_once(state, term, Activate(settings, rules))
        if wanted is self._settled[0] and current is self._settled[1]:
            return False
        if current is not None and not _replaces(wanted, current):
            self._settled = wanted, current
            return False
        return self._stage_once(state, term, Configure(wanted))

    def _allowed_rules(self) -> int:
        """The newest rules that every member follows."""
        return RULES_0_7 if self._environment.cluster_version.allows(Feature.EXECUTED_KEYS) else RULES_0_5

    def _stage_once(self, state: ShardState, term: int, step: Configure) -> bool:
        attempt = (term, state.descriptor.version, step)
        if attempt == self._configuring and self.pending(type(step)):
            return False
        self._configuring = attempt
        self.stage(state, step)
        return True


def _replaces(wanted: Settings, current: Settings) -> bool:
    if wanted.etcd != current.etcd:
        return False  # the kind never changes: this node's policy predates the keyspace
    # Most policy changes concern something else, and must not wake every shard.
    return wanted.version > current.version and replace(wanted, version=current.version) != current

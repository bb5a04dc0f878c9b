"""Stages the steps that a leader proposes by itself (state/maintenance.py). host/upkeep.py decides when.

Invariant: a full disk, a full queue or a quota never refuses a step. Instead, few steps of a kind are pending at once.
Invariant: a step applies only at the shard version at which it was staged.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from kvstore.base.limits import MIB
from kvstore.base.versions import Feature
from kvstore.replica.environment import Environment
from kvstore.replica.proposals import Proposals
from kvstore.replica.requests import Answer, WriteRequest
from kvstore.state.command import DecodedWrite, Maintain
from kvstore.state.history import Settings
from kvstore.state.maintenance import Compact, Configure, Expire, ExpireLeases, Step
from kvstore.state.shard import ShardState

FULL_DISK_HISTORY_MS = 2_000  # enough for a watch to continue after a split or a leader change
FULL_DISK = Compact(FULL_DISK_HISTORY_MS, MIB)


class Maintainer:
    __slots__ = ("_configuring", "_environment", "_pending", "_proposals", "_settled")

    def __init__(self, proposals: Proposals, environment: Environment) -> None:
        self._proposals = proposals
        self._environment = environment
        self._pending: list[type[Step]] = []
        self._configuring: tuple[int, int, Settings] | None = None  # (term, shard version, settings) last staged
        self._settled: tuple[Settings | None, Settings | None] = None, None  # (wanted, current) that need no step

    def pending(self, kind: type[Step]) -> int:
        return self._pending.count(kind)

    def stage(self, state: ShardState, step: Step, done: Callable[[], None] = lambda: None) -> None:
        """`done` runs once the step is applied or given up. The caller marks the replica."""
        kind, group = type(step), state.group

        def reply(_: Answer) -> None:
            self._pending.remove(kind)
            self._environment.upkeep_wanted[group] = None
            done()

        command = Maintain.of(state.descriptor.version, [step])
        request = WriteRequest(
            frame_id=0,
            reply=reply,
            deadline_ms=0,  # not enforced
            write=DecodedWrite(command, []),
            operations=len(step.timers) if isinstance(step, Expire | ExpireLeases) else 0,
            bytes=len(command.operations) + 64,
            arrived_ms=self._environment.clock.boot_ms(),
        )
        self._pending.append(kind)
        self._proposals.add(request)

    def configure(self, state: ShardState, term: int) -> bool:
        """Activate the shard or update its settings, if needed. Return whether that staged a step."""
        wanted, current = self._environment.settings_of(state.descriptor.keyspace), state.settings
        if wanted is None or (wanted is self._settled[0] and current is self._settled[1]):
            return False
        if current is None:
            if not self._environment.cluster_version.allows(Feature.HISTORY):
                return False
        elif wanted.etcd != current.etcd:
            return False  # the kind never changes: this node's policy predates the keyspace
        elif wanted.version <= current.version or replace(wanted, version=current.version) == current:
            self._settled = wanted, current
            return False  # most policy changes concern something else, and must not wake every shard
        attempt = (term, state.descriptor.version, wanted)
        if attempt == self._configuring and self.pending(Configure):
            return False
        self._configuring = attempt
        self.stage(state, Configure(wanted))
        return True

"""Suspends voting on a node whose data directory turns out to be an older copy.

A leader that counts on entries which this node no longer has (`raft.LogLost`) proves that the directory went back in
time. All groups share the directory, so any of them may have forgotten entries and votes, and groups created since the
copy are missing altogether. Each replica is marked on disk and recovers as after log corruption (replica/healing).

Invariant: the marks are durable, in one transaction, before a leader learns of the loss. The leader then discards the
           old acknowledgements, which are the only evidence: a crash before the write would leave none.
Invariant: suspicion alone never suspends a group of one or two voters: it could not elect a leader to heal it.
"""

import logging
from collections.abc import Callable, Mapping
from functools import partial

import msgspec

from kvstore.server.replica.environment import Environment
from kvstore.server.replica.replica import Replica
from kvstore.storage.protocol import LogWrite
from raft import ConfState, LogLost

logger = logging.getLogger(__name__)

ROLLED_BACK = 2**63 - 1
"""`ReplicaIdentity.damaged_at` when the end of the lost log is unknown."""
SUSPECT_MS = 600_000
"""For this long after detection, a replica that seems new may be one that the node has forgotten."""


class RollbackGuard:
    """One per node. `replicas` is the node's table, and `mark` schedules a replica for the next iteration."""

    def __init__(
        self, environment: Environment, replicas: Mapping[int, Replica], mark: Callable[[Replica], None]
    ) -> None:
        self._environment = environment
        self._replicas = replicas
        self._mark = mark
        self._detected_at_ms: int | None = None
        self._all_marked = False
        self.on_suspended: Callable[[int, str], None] = lambda group, evidence: None  # set by multiraft/damage/repair

    def on_start(self) -> None:
        """Continue a recovery that a restart interrupted."""
        if self._has_marks():
            self._detected_at_ms = self._environment.clock.boot_ms()

    def on_log_lost(self, replica: Replica, evidence: LogLost) -> None:
        groups = {replica.group}
        if not self._all_marked:  # once per process: a replica that has recovered since is up to date
            self._all_marked = True
            groups.update(filter(self._is_suspect, self._environment.log_store.groups()))
        self._detected_at_ms = self._environment.clock.boot_ms()
        logger.error(
            "group %d: %s. The data directory is an older copy, or the disk dropped synced writes. "
            "Replicas that will not vote until they have caught up with a leader: %d",
            replica.group,
            evidence,
            len(groups),
        )
        self._suspend(sorted(groups), partial(self.on_suspended, replica.group, str(evidence)))

    def mark_for_new(self, conf: ConfState) -> int:
        """`damaged_at` for a replica of which the directory has no record. `conf` is empty if unknown."""
        if self._detected_at_ms is None or _needs_every_vote(conf):
            return 0
        recent = self._environment.clock.boot_ms() - self._detected_at_ms < SUSPECT_MS
        return ROLLED_BACK if recent or self._has_marks() else 0

    @staticmethod
    def mark_for_child(parent: Replica, conf: ConfState) -> int:
        """`damaged_at` for the child of a split, which a recovering parent may be applying for the second time."""
        return ROLLED_BACK if parent.log.identity.damaged_at == ROLLED_BACK and not _needs_every_vote(conf) else 0

    def _has_marks(self) -> bool:
        return any(one.damaged_at == ROLLED_BACK for one in self._environment.log_store.groups().values())

    def _is_suspect(self, group: int) -> bool:
        identities = self._environment.log_store.groups()
        if identities[group].tombstone:
            return False
        replica = self._replicas.get(group)
        if replica is not None and replica.leads is not None:
            return False  # a quorum has already committed this log, so stepping down could restore nothing
        # A group in the middle of a split or merge has no running replica. It has the same voters as the other half.
        seen = set()
        while replica is None and group in identities and group not in seen:
            seen.add(group)
            group = identities[group].absorbed_by or identities[group].parent
            replica = self._replicas.get(group)
        return replica is None or not _needs_every_vote(replica.raw.conf_state)

    def _suspend(self, groups: list[int], then: Callable[[], None]) -> None:
        store = self._environment.log_store
        identities = store.groups()
        running = [self._replicas[group] for group in groups if group in self._replicas]
        suspended = [replica for replica in running if not replica.raw.barred]
        for replica in suspended:
            replica.healing.suspend(replica.raw)
            self._mark(replica)

        def durable() -> None:
            for replica in suspended:
                replica.healing.start(replica.raw)
            then()

        marked = {group: msgspec.structs.replace(identities[group], damaged_at=ROLLED_BACK) for group in groups}
        store.submit([LogWrite(group=group, identity=identity) for group, identity in marked.items()], durable)


def _needs_every_vote(conf: ConfState) -> bool:
    """A single voter has no other copy. Of two, the other one holds every committed entry and must agree to any
    leader. In a joint configuration the incoming voters count, since the group has probably left it by now."""
    return 0 < len(conf.voters) <= 2

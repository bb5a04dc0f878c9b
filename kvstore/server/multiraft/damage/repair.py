"""Decides what becomes of a replica whose data is damaged, and keeps `DiskHealth` up to date.

Every read is verified, so a replica can run on safely until it must apply an entry to a damaged record. It then stops
at once and remains as a witness (replica/condition). Either way it gives up its leadership, but keeps its vote
until an intact replica leads and allows the rebuild (`Lifecycle.rebuild`): the others may be damaged too, or down.

Invariant: data is dropped only after the leader has read its own copy to the end. So a shard's only voter keeps
           whatever it has, and so do replicas that are all damaged.
Invariant: no replica is rebuilt while the files are suspect. Writing to damaged pages would spread the damage.
"""

import logging
from collections.abc import Callable, Collection
from dataclasses import dataclass

from kvstore.base.damage import LOG_FILE, NO_SHARD, STATE_FILE, Finding, Repair
from kvstore.base.damage_text import repair_text
from kvstore.base.errors import DamagedRecord
from kvstore.server.multiraft.core import MultiRaftCore
from kvstore.server.multiraft.lifecycle import Lifecycle
from kvstore.server.replica.condition import Condition, Event
from kvstore.server.replica.replica import Replica
from kvstore.storage.errors import FileDamaged
from kvstore.storage.protocol import LogWrite, nobody_waits
from raft import ProgressState, Role

logger = logging.getLogger(__name__)

HAND_OVER_ELECTIONS_MAX = 600  # the pause between transfer attempts, which block writes, doubles up to this
WITNESS_HAND_OVER_ELECTIONS_MAX = 4  # the same for a witness, under which the shard serves nothing
ALLOWED_ELECTIONS = 5  # how long the leader's permission to rebuild holds


@dataclass(slots=True)
class _Case:
    """The progress of one replica's repair. It ends when the replica is sound and its log has no damaged entry."""

    replica: Replica
    bad_entry: int = 0  # the highest damaged index in its log; 0 = none
    allowed_until_ms: int = 0  # the leader's permission to rebuild it
    hand_overs: int = 0  # attempts to transfer its leadership
    hand_over_at_ms: int = 0  # the time of the next
    backup_failed: bool = False  # a full backup has met the damage


class Repairs:
    """One per node."""

    def __init__(self, core: MultiRaftCore, lifecycle: Lifecycle, on_fatal: Callable[[BaseException], None]) -> None:
        self._core = core
        self._lifecycle = lifecycle
        self._environment = core.environment
        self._on_fatal = on_fatal
        self._cases: dict[int, _Case] = {}  # by group
        self._is_following = False  # some finding is not repaired yet
        # Set by the scrub:
        self.files_suspect = False
        self.on_damage: Callable[[], None] = lambda: None
        self.on_repaired: Callable[[], None] = lambda: None
        # Set by admin/consistency/rebuilds, which replies with `on_allowed`:
        self.ask_leader: Callable[[Replica], None] = self.on_allowed
        core.rollback.on_suspended = self._report_lost_entries

    @property
    def _may_write(self) -> bool:
        return not (self.files_suspect or self._environment.work.damaged)

    def _case(self, replica: Replica) -> _Case:
        case = self._cases.get(replica.group)
        if case is None or case.replica is not replica:
            case = self._cases[replica.group] = _Case(replica)
        return case

    def may_rebuild(self, replica: Replica) -> bool:
        """Whether to drop the data of a replica that has heard from a leader. If not, call again later."""
        if self._may_write and not self._is_allowed(replica):
            self.ask_leader(replica)
        return self._may_write and self._is_allowed(replica)

    def _is_allowed(self, replica: Replica) -> bool:
        return self._environment.clock.boot_ms() < self._case(replica).allowed_until_ms

    def on_allowed(self, replica: Replica) -> None:
        if self._core.replicas.get(replica.group) is replica:
            allowed_ms = ALLOWED_ELECTIONS * self._environment.config.election_ms
            self._case(replica).allowed_until_ms = self._environment.clock.boot_ms() + allowed_ms

    def rebuild(self, replica: Replica) -> None:
        """Rebuild a stopped replica that has heard from a leader, if it is time."""
        if self._core.replicas.get(replica.group) is replica and self.may_rebuild(replica):
            self._lifecycle.rebuild(replica)

    def on_backup_failed(self, replica: Replica) -> None:
        self._case(replica).backup_failed = True

    def has_failed_backup(self, replica: Replica) -> bool:
        return replica.has_damage and self._case(replica).backup_failed

    def on_start(self) -> None:
        """Resume the repairs that a restart interrupted. Call after the replicas are loaded."""
        for finding in self._environment.disk_health.unrepaired():
            self._is_following = True
            replica = self._core.replicas.get(finding.shard)
            if replica is not None and replica.state is not None and finding.repair != Repair.REBUILDING:
                replica.on_event(Event.DAMAGE_FOUND)

    def report(self, replica: Replica, error: DamagedRecord) -> bool:
        """Schedule the replica's rebuild. Return whether it was thought to be intact."""
        if replica.state is not None:
            replica.on_event(Event.DAMAGE_FOUND)
        return self._add(replica.group, error)

    def report_entry(self, replica: Replica, index: int, error: DamagedRecord) -> bool:
        """Like `report` for a log entry, which is compacted away once the state has its effect."""
        case = self._case(replica)
        case.bad_entry = max(index, case.bad_entry)
        return self._add(replica.group, error)

    def _report_lost_entries(self, group: int, evidence: str) -> None:
        self._is_following = True
        self._environment.disk_health.add(LOG_FILE, group, evidence, Repair.REBUILDING)

    def _add(self, group: int, error: DamagedRecord) -> bool:
        self._is_following = True
        is_new = self._environment.disk_health.add(error.file or STATE_FILE, group, str(error), Repair.WAITING)
        if is_new:
            logger.error("group %d: %s is damaged: %s", group, error.file or STATE_FILE, error)
        return is_new

    def damaged_groups(self) -> list[int]:
        return [group for group, replica in self._core.replicas.items() if replica.has_damage]

    def found_intact(self, groups: Collection[int]) -> None:
        """A whole pass found no damage in these groups. A last copy can lose its damage as its history expires."""
        for group in groups:
            if (replica := self._core.replicas.get(group)) is not None and replica.is_only_voter:
                replica.on_event(Event.DAMAGE_GONE)

    def take_reports(self) -> None:
        """Turn what `Replica.report_damage` has queued into findings."""
        work = self._environment.work
        reported, work.damaged = work.damaged, {}
        for group, error in reported.items():
            self._take(group, error)

    def tick(self, now_ms: int) -> None:
        work = self._environment.work
        if work.damaged:
            self.take_reports()
        while work.changed:
            if (replica := self._core.replicas.get(work.changed.popitem()[0])) is not None:
                case = self._case(replica)
                case.hand_overs = case.hand_over_at_ms = 0  # a long pause was acceptable only while it served
        if self._cases:
            self._cases = {group: case for group, case in self._cases.items() if self._advance(case, now_ms)}
        if self._is_following:
            self._follow()

    def _take(self, group: int, error: DamagedRecord) -> None:
        replica = self._core.replicas.get(group)
        if isinstance(error, FileDamaged):  # the repair of the file finds the shards, which may be others
            self.files_suspect = True
            self._on_fatal(error)
        elif replica is not None and self.report(replica, error):
            self.on_damage()

    def _advance(self, case: _Case, now_ms: int) -> bool:
        """Take the next step, and return whether the case remains open."""
        replica = case.replica
        if self._core.replicas.get(replica.group) is not replica:
            return False
        if replica.diverged and not replica.raw.diverged:
            logger.warning("group %d: the majority shares this replica's log, so it follows again", replica.group)
            replica.on_event(Event.CONFIRMED)
        if replica.state is not None and replica.condition in (Condition.DAMAGED, Condition.WITNESS):
            if replica.raw.role == Role.LEADER:
                self._hand_over(case, now_ms)
            elif replica.raw.leader_id and not (replica.witness or replica.removed) and self.may_rebuild(replica):
                replica.stop_for_rebuild("damaged data on disk", witness=True)
        if case.bad_entry and self._compact_past(replica, case.bad_entry):
            case.bad_entry = 0
        return replica.has_damage or case.bad_entry > 0

    def _hand_over(self, case: _Case, now_ms: int) -> None:
        """Try the followers in turn, since one may be damaged too. One that waits for a snapshot cannot take over."""
        leader, attempts = case.replica, case.hand_overs
        if now_ms < case.hand_over_at_ms:
            return
        progress = leader.raw.status().progress
        able = [peer for peer in sorted(leader.raw.voter_peers) if progress[peer].state == ProgressState.REPLICATE]
        for turn in range(len(able)):
            target = able[(attempts + turn) % len(able)]
            if leader.transfer_away(but=[peer for peer in progress if peer != target]):
                most = WITNESS_HAND_OVER_ELECTIONS_MAX if leader.witness else HAND_OVER_ELECTIONS_MAX
                pause_ms = min(2 << min(attempts, 16), most) * self._environment.config.election_ms
                case.hand_overs, case.hand_over_at_ms = attempts + 1, now_ms + pause_ms
                self._core.mark(leader)
                return

    def _compact_past(self, replica: Replica, index: int) -> bool:
        """Return whether the entry is gone, or goes with the replica."""
        group = replica.group
        image = self._environment.state_store.shards().get(group)
        if replica.state is None or replica.failed:
            return True
        if not replica.log.first_index() <= index <= replica.log.last_index():
            return True
        if image is None or not index <= image.applied_index <= replica.log.last_index():
            self._environment.flush_wanted |= replica.state.applied_index >= index
        elif self._may_write:
            try:
                replica.log.term(image.applied_index)  # which compaction keeps
            except DamagedRecord as error:
                self.report(replica, error)
                return True
            self._environment.log_store.submit([LogWrite(group=group, compact_to=image.applied_index)], nobody_waits)
        return False

    def _follow(self) -> None:
        health = self._environment.disk_health
        for finding in health.unrepaired():
            repair = self._repair_of(finding)
            if repair != finding.repair:
                log = logger.error if repair == Repair.NO_COPY else logger.warning
                log("group %d: damage in %s: %s", finding.shard, finding.file, repair_text(repair))
                health.advance(finding, repair)
        if not health.unrepaired():
            self._is_following = False
            self.on_repaired()

    def _repair_of(self, finding: Finding) -> Repair:
        group = finding.shard
        if group == NO_SHARD and finding.repair == Repair.REBUILDING:
            return finding.repair  # node/replacement ends it
        if group == NO_SHARD:
            return Repair.CHECKING if self.files_suspect else Repair.REWRITTEN
        replica = self._core.replicas.get(group)
        if replica is None:
            return finding.repair if self._lifecycle.is_returning(group) else Repair.REMOVED
        if replica.state is None or replica.installing:
            return Repair.REBUILDING
        if replica.is_only_voter and (replica.has_damage or replica.healing.damaged):
            return Repair.NO_COPY
        if replica.has_damage:
            return Repair.WAITING
        if replica.healing.damaged:
            return Repair.REBUILDING
        if group in self._cases:  # its log has a damaged entry
            return Repair.WAITING
        if replica.failed:  # nothing was repaired
            return finding.repair
        if self.files_suspect:  # after a crash in the middle of a rebuild, the old data may still be in place
            return finding.repair
        return Repair.REBUILT if finding.repair == Repair.REBUILDING else Repair.CLEARED

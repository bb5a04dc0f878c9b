"""Keeps the node's health record (base/health): checks the node once a second, and exchanges vitals with its peers.

Invariant: a pause of this process makes no disk look slow. A flush is timed in ticks, and any reason that a pause could
           cause must hold at two checks in a row.
Invariant: a peer counts as unreachable only while another peer hears it, so a dead node makes no other node unhealthy.
           A node that hears nobody says so, but gets no probation for it: all the others may be down.
"""

import logging
import math
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from statistics import median_low

from msgspec.structs import replace

from kvstore.base.damage import Repair
from kvstore.base.health import NAMED_PEERS_MAX, STALLS, Ailment, HealthRecord, Reason, Severity, Vitals
from kvstore.server.multiraft.core import MultiRaftCore
from kvstore.server.multiraft.flush import Flusher
from kvstore.server.multiraft.health.abdication import SLOWER, Abdication
from kvstore.server.multiraft.health.probation import PROBATION_MS_MIN, PeerAbsences, Probation
from kvstore.server.multiraft.health.round_trips import RoundTrips
from kvstore.server.replica.replica import Replica
from kvstore.server.resources.pool import BULK
from raft import NO_REPLICA

logger = logging.getLogger(__name__)

CHECK_MS = 1_000
SLOW_LOG_MS = 2_000  # a write may wait for two commits, so its peers get CHECK_MS for the same entry
SLOW_FLUSH_MS = 5_000  # if the peers' flushes are much faster
STUCK_FLUSH_MS = 60_000  # whatever the peers' flushes take
SLOW_LINK_MS_MIN = 500  # or half the election timeout, which operators raise for distant nodes
KEPT_MS = dict.fromkeys(STALLS, 10_000) | {Ailment.SLOW_LINK: 60_000}
"""These show only under load, so they stay in the record for a while. Links may idle until the node leads again."""
CLOCK_CHECKS = 3  # when all clocks are set at once, the peers' new times take up to two checks to arrive
UNREACHABLE_CHECKS = 3  # peers notice a death, or connect to a new process, at slightly different times
STARTING_CHECKS = 3  # in which a node may not have received its backlog yet
DROPOUTS_MIN = 2  # a single one only delays the return of leaders
ROUND_TRIP_MS_MAX = 1_000  # of vitals whose clock is used; half of it bounds the error


class HealthMonitor:
    """One per node. `send` passes vitals to a peer, and `on_change` runs when the record's severity has changed."""

    def __init__(
        self, core: MultiRaftCore, flusher: Flusher, send: Callable[[str, Vitals], None], on_change: Callable[[], None]
    ) -> None:
        self._core = core
        self._flusher = flusher
        self._send = send
        self._on_change = on_change
        self._environment = core.environment
        self._health = core.environment.health
        self._abdication = Abdication(core)
        self._absences = PeerAbsences()
        self._probation = Probation()
        self._round_trips = RoundTrips(slow_ms=max(SLOW_LINK_MS_MIN, core.environment.config.election_ms // 2))
        self._arrived_ms: dict[str, int] = {}  # of each peer's vitals
        self._check_at_ms = 0
        self._rest_until_ms = 0.0  # see `without_new_leaders`
        self.is_stopping = False
        self._disk_full = False
        self._flushing_ms = self._flushed_ms = 0  # the age of the running flush, and the duration of the last one
        self._log_was_slow = False
        self._clock_checks = 0  # in a row at which the clock was off
        self._unreachable_checks: Counter[str] = Counter()  # likewise, by peer
        self._alone_checks = 0  # likewise, at which it heard no peer
        self._kept: dict[Ailment, tuple[str, int]] = {}  # the last text of each in KEPT_MS, and until when
        self._found: dict[Ailment, str] = {}  # the reasons as of the last check, without drop-outs
        self._acute: tuple[str, ...] = ()  # see `Vitals.acute`
        self._checks = 0
        self._unapplied: dict[int, int] = {}  # by group, as of the last check
        self._is_behind = True

    # -- input

    def tick(self, now_ms: int) -> None:
        """Call before the flusher's tick, which may start the next flush."""
        if self._flusher.in_flight:
            # Waiting for a defragmentation is no fault of the disk, and harmless until the memtable is full.
            if not self._environment.state_store.is_rewriting or self._environment.memtable_is_full(BULK):
                self._flushing_ms += self._environment.config.tick_ms
        elif self._flushing_ms:
            self._flushing_ms, self._flushed_ms = 0, self._flushing_ms
        peers = self._core.peer_set.current
        changed = self._absences.look(now_ms, peers, self._core.liveness.is_alive, self._has_announced_stop)
        if changed:
            present = self._absences.present
            self._health.peers = {node: one for node, one in self._health.peers.items() if node in present}
            self._arrived_ms = {node: self._arrived_ms[node] for node in self._health.peers}
            if present and self._alone_checks:
                self._alone_checks = 0
                self._publish(now_ms)
        if now_ms >= self._check_at_ms:
            self._check_at_ms = now_ms + CHECK_MS
            self._environment.cluster_time.keep_only(peers)
            self._check_apply()
            self._check(now_ms)
        elif not changed:
            return
        self._send_vitals(now_ms)

    def on_vitals(self, node: str, vitals: Vitals) -> None:
        if node not in self._core.peer_set.current:
            return
        now_ms = self._environment.clock.boot_ms()
        self._health.peers[node], self._arrived_ms[node] = vitals, now_ms
        if vitals.echo_ms and (round_trip_ms := now_ms - vitals.echo_ms) >= 0:
            self._core.liveness.on_round_trip(node, round_trip_ms)
            self._round_trips.on_measured(node, round_trip_ms)
            if round_trip_ms <= ROUND_TRIP_MS_MAX:
                self._environment.cluster_time.on_measured(node, vitals.host, vitals.wall_ms + round_trip_ms // 2)
        if vitals.probation_ms and not self._health.record.probation_ms:
            self._publish(now_ms)  # before the placement driver hands this node a leader

    def on_space(self, *, full: bool) -> None:
        """Report whether the disk is nearly full. The node refuses writes only once its leaders had time to leave, so
        that clients see no error if another node has room."""
        if full and not self._disk_full and self._hand_over(self._environment.clock.boot_ms(), {Ailment.DISK_FULL: ""}):
            self._disk_full = True
        else:
            self._disk_full = self._environment.disk_full = full

    def announce_stop(self) -> None:
        """Peers then pass no leaders to this node, and do not count its absence as a drop-out."""
        self.is_stopping = True
        self._send_vitals(self._environment.clock.boot_ms())

    @contextmanager
    def without_new_leaders(self) -> Iterator[None]:
        """The node counts as recovering meanwhile, and for the shortest probation afterwards."""
        self._rest_until_ms = math.inf
        self._publish(self._environment.clock.boot_ms())
        try:
            yield
        finally:
            self._rest_until_ms = self._environment.clock.boot_ms() + PROBATION_MS_MIN

    def has_seen_drop_out(self, node: str) -> bool:
        """Whether the peer is on probation by this node's own count, which it may not have learned yet."""
        return self._absences.is_suspect(node, self._environment.clock.boot_ms())

    def would_undo_transfer(self, leader: Replica, target: int) -> bool:
        """Whether that voter's node would pass the group's leadership on at its next check."""
        return self._abdication.would_hand_over(leader, target, self._own_vitals())

    def _has_announced_stop(self, node: str) -> bool:
        return node in self._health.peers and self._health.peers[node].stopping

    # -- the check

    def _check_apply(self) -> None:
        """Being behind is no ailment. It only makes peers prefer another successor."""
        self._checks += 1
        self._is_behind = self._checks <= STARTING_CHECKS or bool(self._core.short_of(self._unapplied))
        self._unapplied = self._core.unapplied()
        unapplied = sum([self._core.replicas[group].raw.pending_bytes(NO_REPLICA) for group in self._unapplied])
        self._environment.memory.count_entries(unwritten=self._environment.log_store.queued_bytes, unapplied=unapplied)

    def _check(self, now_ms: int) -> None:
        log_ms = self._environment.log_store.wait_seconds * 1_000
        checked = {
            Ailment.SLOW_LOG: self._slow_log(log_ms),
            Ailment.SLOW_FLUSH: "" if log_ms > CHECK_MS else self._slow_flush(),  # a flush waits for the log
            Ailment.DISK_FULL: "its disk is nearly full" if self._disk_full else "",
            Ailment.DAMAGE: self._damage(),
            Ailment.DIVERGED: self._divergence(),
            Ailment.CLOCK: self._wrong_clock(),
            Ailment.UNREACHABLE: self._cut_links(),
            Ailment.SLOW_LINK: self._slow_links(now_ms),
        }
        acute = {kind: text for kind, text in checked.items() if text}
        self._kept |= {kind: (text, now_ms + KEPT_MS[kind]) for kind, text in acute.items() if kind in KEPT_MS}
        self._kept = {kind: kept for kind, kept in self._kept.items() if now_ms < kept[1]}
        found = {kind: text for kind, (text, _) in self._kept.items()} | acute
        if found and not self._found:
            self._probation.on_failure(now_ms)
        elif found:
            self._probation.restart(now_ms)
        self._found = found
        self._alone_checks = self._alone_checks + 1 if self._is_alone() else 0
        self._publish(now_ms)
        acute |= self._dropouts(now_ms)[1]
        self._acute = tuple(acute)
        if acute:
            self._hand_over(now_ms, acute)
        self._abdication.mark(unwell=bool(self._health.record.reasons) or log_ms > CHECK_MS)

    def _hand_over(self, now_ms: int, ailments: dict[Ailment, str]) -> bool:
        return self._abdication.hand_over(now_ms, replace(self._own_vitals(), acute=tuple(ailments)))

    def _slow_log(self, wait_ms: float) -> str:
        was_slow, self._log_was_slow = self._log_was_slow, wait_ms > CHECK_MS
        if not was_slow or wait_ms <= SLOW_LOG_MS:
            return ""
        return f"a log write has waited {wait_ms / 1_000:.0f} s for its disk"

    def _slow_flush(self) -> str:
        usual_ms = median_low([one.flush_ms for one in self._health.peers.values()] or [STUCK_FLUSH_MS])
        if self._flushing_ms < min(max(SLOW_FLUSH_MS, SLOWER * usual_ms), STUCK_FLUSH_MS):
            return ""
        return f"a flush of the state file has waited {self._flushing_ms / 1_000:.0f} s for its disk"

    def _damage(self) -> str:
        waiting = sum(one.repair == Repair.WAITING for one in self._environment.disk_health.findings)
        return f"damaged replicas wait for their rebuild: {waiting}" if waiting else ""

    def _divergence(self) -> str:
        groups = self._core.diverged()
        others = f" and {len(groups) - 1} more" if len(groups) > 1 else ""
        return f"its log contradicts the leader of shard {groups[0]}{others}" if groups else ""

    def _wrong_clock(self) -> str:
        offset_ms = self._environment.cluster_time.offset_ms()
        self._clock_checks = self._clock_checks + 1 if offset_ms else 0
        if self._clock_checks < CLOCK_CHECKS:
            return ""
        return f"its clock is {abs(offset_ms) / 1_000:.1f} s {'ahead of' if offset_ms > 0 else 'behind'} the majority's"

    def _cut_links(self) -> str:
        reached = {node for vitals in self._health.peers.values() for node in vitals.reached}
        before = self._unreachable_checks
        self._unreachable_checks = Counter({one: before[one] + 1 for one in self._absences.missing if one in reached})
        nodes = [node for node, checks in self._unreachable_checks.items() if checks >= UNREACHABLE_CHECKS]
        names = ", ".join(sorted(map(self._environment.name_of, nodes)))
        return f"it cannot reach {names}, although other nodes can" if names else ""

    def _slow_links(self, now_ms: int) -> str:
        own, host = self._round_trips, self._environment.config.labels.get("host", "")
        peers = {node: one for node, one in self._health.peers.items() if not host or one.host != host}
        own.check(now_ms, {node: one.host or node for node, one in peers.items()})
        if not own.is_slow or not any(0 < SLOWER * one.round_trip_ms <= own.now_ms for one in peers.values()):
            return ""
        return f"its round trips to its peers took {own.now_ms / 1_000:.1f} s, much longer than theirs"

    def _is_alone(self) -> bool:
        return len(self._absences.missing) > 1 and not self._absences.present

    def _dropouts(self, now_ms: int) -> tuple[int, dict[Ailment, str]]:
        """The remaining probation that more than half of the peers have imposed, and the reason if there is one."""
        peers = self._health.peers
        left_ms = median_low([one.probation_ms - now_ms + self._arrived_ms[node] for node, one in peers.items()] or [0])
        count = median_low([one.dropouts for one in peers.values()] or [0])
        if left_ms <= 0 or count < DROPOUTS_MIN:
            return max(0, left_ms), {}
        return left_ms, {Ailment.DROPOUTS: f"it has dropped out {count} times"}

    # -- output

    def _publish(self, now_ms: int) -> None:
        imposed_ms, dropouts = self._dropouts(now_ms)
        alone = {Ailment.UNREACHABLE: "it hears none of its peers"} if self._alone_checks >= UNREACHABLE_CHECKS else {}
        reasons = tuple([Reason(kind, text) for kind, text in (self._found | dropouts | alone).items()])
        rest_ms = int(min(self._rest_until_ms - now_ms, PROBATION_MS_MIN))
        record = HealthRecord(reasons, max(imposed_ms, rest_ms, self._probation.left_ms(now_ms)))
        before, self._health.record = self._health.record, record
        for reason in reasons:
            if reason.kind not in before.ailments:
                logger.warning("this node is unhealthy: %s", reason.text)
        if before.reasons and not reasons:
            logger.warning("this node is healthy again")
        if record.severity != before.severity:
            self._on_change()

    def _own_vitals(self) -> Vitals:
        """The fields that say how this node is."""
        record = self._health.record
        return Vitals(
            ailments=record.ailments,
            acute=self._acute,
            recovering=record.severity == Severity.RECOVERING,
            stopping=self.is_stopping,
            flush_ms=max(self._flushing_ms, self._flushed_ms),
            round_trip_ms=self._round_trips.recent_ms,
            behind=self._is_behind,
            batch_room=self._environment.memory.batch_room,
        )

    def _send_vitals(self, now_ms: int) -> None:
        environment, absences, own = self._environment, self._absences, self._own_vitals()
        for node in absences.present:
            last, dropouts = self._health.peers.get(node), absences.dropouts.get(node)
            vitals = replace(
                own,
                boot_ms=now_ms,
                echo_ms=0 if last is None else last.boot_ms + now_ms - self._arrived_ms[node],
                wall_ms=max(0, environment.clock.wall_ms()),
                host=environment.config.labels.get("host", ""),
                missing=tuple(absences.missing[:NAMED_PEERS_MAX]),
                reached=() if last is None else tuple([one for one in last.missing if one in absences.present]),
                dropouts=0 if dropouts is None else dropouts.failures,
                probation_ms=0 if dropouts is None else dropouts.left_ms(now_ms),
            )
            self._send(node, vitals)

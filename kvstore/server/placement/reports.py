"""Node reports for the placement driver: disk usage, and changes to the shards that the node leads.

Reports are built from the leader's applied state, and are the driver's only source of shard information.

Invariant: a full report lists every shard that the node leads; other reports list the changes since the last one
           delivered. A driver that does not know the node requests a full report.
Invariant: reported load is a moving average over SMOOTHING_SECONDS, so a short spike does not move a shard. It lags,
           and changes below LOAD_STEP are not sent, so users are shown `Reporter.load` instead.
Called by: service, driver, admin/placement.
"""

import base64
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import msgspec

from kvstore.base.errors import Invalid
from kvstore.base.health import HealthRecord
from kvstore.base.shards import ShardDescriptor
from kvstore.server.placement.replica_gc import NAMED_MAX, Orphan, is_leaderless
from kvstore.server.replica.replica import Replica
from kvstore.server.replica.splits import may_split
from kvstore.server.state.shard import ShardState
from kvstore.storage.disk_space import DiskSpace
from raft import ProgressState

SMOOTHING_SECONDS = 16.0
WINDOW_SECONDS_MIN = 0.75  # of the current load; a report that is sent early would make it jump
BYTES_STEP = 1 << 20  # a size change is reported once it reaches both this and 1/16 of the size
LOAD_STEP = 20  # operations per second


class ShardReport(msgspec.Struct, array_like=True, frozen=True):
    """A shard as seen by its leader. Loads are in operations per second."""

    descriptor: ShardDescriptor
    leader: str  # node id
    term: int
    joint: bool
    data_bytes: int
    reads: int
    writes: int
    silent: tuple[str, ...] = ()  # node ids of members that do not answer the leader
    behind: tuple[str, ...] = ()  # node ids of members that need a snapshot
    splittable: bool = True


class NodeReport(msgspec.Struct, array_like=True, frozen=True):
    node: str
    full: bool
    capacity_bytes: int
    used_bytes: int
    led: tuple[ShardReport, ...]
    given_up: tuple[tuple[int, int], ...] = ()  # (shard, term) of leaderships lost since the last report
    unused_1: bool = False  # the fields are positional, and 0.6 sends these two
    orphans: tuple[Orphan, ...] = ()  # candidates for replica garbage collection
    version: str = ""  # of the program
    unused_2: bool = False
    leaderless: tuple[int, ...] = ()  # shards whose local replica has no leader, which may otherwise go unreported
    stopped: tuple[int, ...] = ()  # shards whose local replica has failed
    health: HealthRecord = HealthRecord()
    reusable_bytes: int = 0  # of `used_bytes`: free pages inside the state file
    reserved_bytes: int = 0
    """Of `capacity_bytes` and `used_bytes`: blocks that only another user may fill."""
    floor_bytes: int = 0  # this and the next: see storage/disk_space
    counted_bytes: int = 0


class Answer(msgspec.Struct, array_like=True, frozen=True):
    """The driver's reply to a NodeReport."""

    full: bool  # the next report must be a full one
    gone: tuple[tuple[int, int], ...] = ()  # (shard, replica id) of the orphans to delete
    version: str = ""  # the cluster version; see meta/cluster_version
    snapshot_bytes_per_second: int = 0  # the setting


_encode = msgspec.msgpack.Encoder().encode
_decode_node = msgspec.msgpack.Decoder(NodeReport).decode
_decode_shard = msgspec.msgpack.Decoder(ShardReport).decode


def pack(report: NodeReport | ShardReport) -> str:
    """Encode a report as a string for a JSON document."""
    return base64.b64encode(_encode(report)).decode()


def unpack_node(text: Any) -> NodeReport:
    """Raises Invalid."""
    try:
        return _decode_node(base64.b64decode(str(text), validate=True))
    except (ValueError, msgspec.MsgspecError) as error:
        raise Invalid(f"malformed report: {error}") from None


def unpack_shard(text: Any) -> ShardReport:
    """Raises Invalid."""
    try:
        return _decode_shard(base64.b64decode(str(text), validate=True))
    except (ValueError, msgspec.MsgspecError) as error:
        raise Invalid(f"malformed report: {error}") from None


def report_shard(replica: Replica, *, reads: int = 0, writes: int = 0) -> ShardReport | None:
    """Report a shard. Returns None unless this node leads it and has applied all entries of earlier terms."""
    descriptor, state = replica.leads, replica.state
    if descriptor is None or state is None:
        return None
    joint = bool(replica.raw.conf_state.voters_outgoing)
    silent, behind = _unhealthy_peers(replica)
    leader, term = replica.environment.node, replica.raw.term
    return ShardReport(
        descriptor, leader, term, joint, state.data_bytes, reads, writes, silent, behind, may_split(state)
    )


def _unhealthy_peers(replica: Replica) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the nodes of (unresponsive peers, peers that need a snapshot). A peer that is installing a snapshot
    does not respond either, but must not be treated as lost."""
    silent: list[str] = []
    behind: list[str] = []
    for peer, state in replica.raw.ailing_peers:
        (behind if state == ProgressState.SNAPSHOT else silent).append(replica.node_of.get(peer, ""))
    return tuple(silent), tuple(behind)


@dataclass(slots=True)
class _Meter:
    """A shard's last report, and its load as derived from two monotonic counters."""

    seconds: float
    read: int
    written: int
    reported: ShardReport | None = None
    reads: float = 0.0
    writes: float = 0.0
    current: tuple[int, int] = (0, 0)  # (reads, writes) per second in the last complete window
    window: tuple[float, int, int] = (0.0, 0, 0)  # (seconds, reads, writes) of the window that is still open

    def is_idle(self, replica: Replica, state: ShardState, descriptor: ShardDescriptor) -> bool:
        """Whether the shard has no load and is unchanged since its last report: the fast path for most shards."""
        reported = self.reported
        return (
            reported is not None
            and reported.descriptor is descriptor
            and reported.term == replica.raw.term
            and state.writes == self.written
            and abs(state.data_bytes - reported.data_bytes) < BYTES_STEP  # sizes change at the flush after a write
            and replica.operations_read == self.read
            and not (reported.reads or reported.writes or reported.joint)
            and not (any(self.current) or self.window[1] or self.window[2])
            and self._peers_unchanged(replica, reported.silent, reported.behind)
        )

    def _peers_unchanged(self, replica: Replica, silent: tuple[str, ...], behind: tuple[str, ...]) -> bool:
        """Whether peer health is as last reported. A hibernating group sends nothing, so no peer can stop
        responding."""
        was_healthy = not (silent or behind)
        return (was_healthy and replica.raw.asleep) or (silent, behind) == _unhealthy_peers(replica)

    def look(self, replica: Replica, state: ShardState, now: float) -> None:
        passed = now - self.seconds
        if passed <= 0:
            return
        part = min(1.0, passed / SMOOTHING_SECONDS)
        reads, writes = max(0, replica.operations_read - self.read), max(0, state.writes - self.written)
        self.reads += part * (reads / passed - self.reads)
        self.writes += part * (writes / passed - self.writes)
        self.seconds, self.read, self.written = now, replica.operations_read, state.writes
        self.window = seconds, reads, writes = self.window[0] + passed, self.window[1] + reads, self.window[2] + writes
        if seconds >= WINDOW_SECONDS_MIN:
            self.current, self.window = (round(reads / seconds), round(writes / seconds)), (0.0, 0, 0)


class Reporter:
    """Makes the reports of one node."""

    def __init__(
        self,
        node: str,
        replicas: dict[int, Replica],
        space: Callable[[], tuple[int, int]],
        *,
        health: Callable[[], HealthRecord] = HealthRecord,
        reusable_bytes: Callable[[], int] = lambda: 0,
        reserved_bytes: Callable[[], int] = lambda: 0,
        measured: Callable[[], DiskSpace] = DiskSpace,
    ) -> None:
        """`replicas`: the host's replicas by group id. `space` returns the disk's (free, total) bytes."""
        self._node = node
        self._replicas = replicas
        self._space = space
        self._health = health
        self._reusable_bytes = reusable_bytes
        self._reserved_bytes = reserved_bytes
        self._measured = measured
        self._meters: dict[int, _Meter] = {}  # of the shards that are led here
        self._full = True

    def forget(self) -> None:
        """Make the next report a full one, because the driver may have missed earlier ones."""
        self._full = True

    def load(self, group: int) -> tuple[int, int]:
        """Return (reads, writes) per second over about the last second, or (0, 0) unless this node leads the shard."""
        meter, replica = self._meters.get(group), self._replicas.get(group)
        return meter.current if meter is not None and replica is not None and replica.is_leader else (0, 0)

    def loads(self) -> list[tuple[int, int, int]]:
        """Return (shard, reads, writes) per second for the shards that have a `load`."""
        busy = (group for group, meter in self._meters.items() if any(meter.current))
        return [(group, *load) for group in busy if any(load := self.load(group))]

    def collect(self, now: float) -> NodeReport:
        """Build the report at `now` (monotonic seconds): only changes, or everything after `forget`."""
        full, self._full = self._full, False
        before, self._meters = self._meters, {}
        changed = []
        leaderless = []
        stopped = []
        for group, replica in self._replicas.items():
            descriptor, state = replica.leads, replica.state
            if descriptor is None or state is None:
                if is_leaderless(replica) and not replica.removed:
                    leaderless.append(group)
                    if replica.failed:
                        stopped.append(group)
                continue
            meter = before.pop(group, None) or _Meter(now, replica.operations_read, state.writes)
            self._meters[group] = meter
            if meter.is_idle(replica, state, descriptor) and not full:
                meter.seconds = now
                continue
            meter.look(replica, state, now)
            replica.splits.key_sample.set_pace(round(meter.reads + meter.writes))
            report = report_shard(replica, reads=round(meter.reads), writes=round(meter.writes))
            if report is not None and (full or meter.reported is None or _differs(meter.reported, report)):
                meter.reported = report
                changed.append(report)
        given_up = tuple((group, meter.reported.term) for group, meter in before.items() if meter.reported is not None)
        (free, total), reserved, health = self._space(), self._reserved_bytes(), self._health()
        measured = self._measured()
        return NodeReport(
            self._node,
            full,
            total + reserved,
            total + reserved - free,
            tuple(changed),
            given_up,
            leaderless=tuple(leaderless[:NAMED_MAX]),
            stopped=tuple(stopped[:NAMED_MAX]),
            health=health,
            reusable_bytes=self._reusable_bytes(),
            reserved_bytes=reserved,
            floor_bytes=measured.floor_bytes,
            counted_bytes=measured.counted_bytes or total,
        )


def _differs(before: ShardReport, after: ShardReport) -> bool:
    if (before.descriptor, before.term, before.joint) != (after.descriptor, after.term, after.joint):
        return True
    if (before.silent, before.behind) != (after.silent, after.behind):
        return True
    if abs(after.data_bytes - before.data_bytes) >= max(BYTES_STEP, before.data_bytes // 16):
        return True
    load = before.reads + before.writes
    now = after.reads + after.writes
    return abs(now - load) >= max(LOAD_STEP, load // 16) or (now == 0) != (load == 0)

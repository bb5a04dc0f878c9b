"""A node's health record, and the vitals from which its peers learn it.

server/multiraft/health/monitor writes the record. Leader transfer, campaigns, placement, readiness, status and metrics
read it.

Invariant: health never affects safety. It decides only who should lead, and what operators are told.
Invariant: health is relative. A leadership moves only to a node with a lower `Severity`.
"""

from collections.abc import Collection
from enum import IntEnum, StrEnum
from typing import Annotated

import msgspec

NAMED_PEERS_MAX = 32  # per list in the vitals


class Ailment(StrEnum):
    """The kinds of reason for which a node is unhealthy."""

    SLOW_LOG = "slow_log"
    SLOW_FLUSH = "slow_flush"
    DISK_FULL = "disk_full"
    DAMAGE = "damage"
    DIVERGED = "diverged"
    CLOCK = "clock"
    UNREACHABLE = "unreachable"
    DROPOUTS = "dropouts"
    SLOW_LINK = "slow_link"


STALLS = frozenset({Ailment.SLOW_LOG, Ailment.SLOW_FLUSH})
_STOPS_WRITES = STALLS | {Ailment.DISK_FULL}


class Severity(IntEnum):
    HEALTHY = 0
    RECOVERING = 1  # keeps the leaders that it has, but gets no more
    CUT = 2  # it only misses a peer, and that may be the peer's fault. Like all below, it gives up its leaders
    IMPAIRED = 3  # it could still serve
    FAILING = 4  # as a leader, it would soon refuse writes


def severity_of(ailments: Collection[str], *, recovering: bool = False) -> Severity:
    """An ailment that only a later release knows counts as an impairment."""
    if not _STOPS_WRITES.isdisjoint(ailments):
        return Severity.FAILING
    if ailments:
        return Severity.CUT if {*ailments} == {Ailment.UNREACHABLE} else Severity.IMPAIRED
    return Severity.RECOVERING if recovering else Severity.HEALTHY


class Reason(msgspec.Struct, frozen=True):
    kind: str  # an Ailment
    text: str  # a clause about the node, such as "its disk is nearly full"


class HealthRecord(msgspec.Struct, frozen=True):
    reasons: tuple[Reason, ...] = ()
    probation_ms: int = 0  # how much longer the node must stay healthy before it gets leaders again

    @property
    def ailments(self) -> tuple[str, ...]:
        return tuple([reason.kind for reason in self.reasons])

    @property
    def severity(self) -> Severity:
        return severity_of(self.ailments, recovering=self.probation_ms > 0)

    @property
    def is_stalled(self) -> bool:
        return not STALLS.isdisjoint(self.ailments)


_Count = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
_Text = Annotated[str, msgspec.Meta(max_length=256)]
_Texts = Annotated[tuple[_Text, ...], msgspec.Meta(max_length=NAMED_PEERS_MAX)]


class Vitals(msgspec.Struct, array_like=True, frozen=True):
    """What a node tells one peer every second. Fields are added only at the end."""

    boot_ms: _Count = 0  # the sender's boot clock
    echo_ms: _Count = 0  # the receiver's last `boot_ms`, plus the time since it arrived; 0 = none yet
    wall_ms: _Count = 0  # the sender's own wall clock
    host: _Text = ""  # its label
    ailments: _Texts = ()
    recovering: bool = False
    stopping: bool = False
    flush_ms: _Count = 0  # the duration of its last flush, or of the running one if that is longer
    missing: _Texts = ()  # ids of the peers that it does not hear
    reached: _Texts = ()  # those of the receiver's `missing` that it does hear
    dropouts: _Count = 0  # of the receiver, as the sender saw them
    probation_ms: _Count = 0  # what remains of the receiver's probation for those
    acute: _Texts = ()  # the ailments for which it gives up leaders now; a stall stays in `ailments` after its end
    round_trip_ms: _Count = 0  # to most other hosts, or a slow one of the last minutes; 0 = not measured
    behind: bool = False  # a replica has over a second of its log to apply, or the node is too new to know
    batch_room: _Count = 0  # bytes of log entries that all its leaders may have on their way to it; 0 = not said

    @property
    def severity(self) -> Severity:
        return Severity.FAILING if self.stopping else severity_of(self.ailments, recovering=self.recovering)


class NodeHealth:
    """This node's record, and the latest vitals of the peers that it hears."""

    def __init__(self) -> None:
        self.record = HealthRecord()
        self.peers: dict[str, Vitals] = {}  # by node id

    def own_stall(self) -> str:
        """Why this node should get no requests, or "". It falls behind, and its watches with it.

        Invariant: disks that stall together never take every node out of service.
        """
        if 2 * sum(one.severity < Severity.FAILING for one in self.peers.values()) <= len(self.peers):
            return ""
        return next((f"this node is unhealthy: {one.text}" for one in self.record.reasons if one.kind in STALLS), "")

    def severity_of(self, node: str) -> Severity:
        """A peer that has sent no vitals yet counts as healthy."""
        vitals = self.peers.get(node)
        return Severity.HEALTHY if vitals is None else vitals.severity

"""Output of the protocol core: datagrams, membership events and TCP probe requests.

Invariant: each event is emitted once and holds no reference to the core's mutable state.
"""

from dataclasses import dataclass, field

from kvstore.server.gossip.member import Member


@dataclass(frozen=True, slots=True)
class MemberChanged:
    """A member's record changed. `old` is None for a new member."""

    old: Member | None
    new: Member


@dataclass(frozen=True, slots=True)
class NameConflict:
    """Two live nodes share a name. Emitted once per pair; `one` has the smaller node id."""

    one: Member
    other: Member


@dataclass(frozen=True, slots=True)
class Forgotten:
    """The record of a dead or left member expired."""

    node: str


@dataclass(frozen=True, slots=True)
class Claimed:
    """A peer has a live record of this node that this process did not write: an earlier one did, or a second one."""

    address: str  # HOST:PORT


Event = MemberChanged | NameConflict | Forgotten | Claimed


@dataclass(frozen=True, slots=True)
class StreamProbe:
    """Asks the driver to probe over TCP and call `Swim.stream_answer`. No answer counts as failure."""

    node: str
    address: str  # HOST:PORT
    ticket: int


@dataclass(slots=True)
class Output:
    """The output accumulated since the last `take`."""

    datagrams: list[tuple[str, bytes]] = field(default_factory=list)  # (HOST:PORT, payload)
    events: list[Event] = field(default_factory=list)
    probes: list[StreamProbe] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class MemberView:
    """A member's record and local observations. Times are seconds on the core's clock."""

    member: Member
    since: float  # when it entered its state
    heard: float | None  # time of its last direct ack
    rtt: float | None  # seconds, smoothed

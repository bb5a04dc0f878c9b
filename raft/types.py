"""The input and output types of the Raft core.

Frequently allocated types are msgspec Structs, which are faster to create than dataclasses and need no GC tracking.

Invariant: a value is never modified after it is passed to `step` or returned in a `Ready`.
"""

from dataclasses import dataclass, field
from enum import IntEnum

from msgspec import Struct

NO_REPLICA = 0
"""Reserved replica id for no leader or no vote."""


class EntryKind(IntEnum):
    NORMAL = 0
    CONF_CHANGE = 1


class MessageType(IntEnum):
    """Raft message types. The numbers are part of the wire format: never reuse one."""

    APPEND = 1  # leader -> peer: entries after (index, log_term); empty entries probe or carry the commit index
    APPEND_REPLY = 2  # index = last index that is durable and matches; or reject with (reject_hint, log_term)
    VOTE = 3  # (index, log_term) of the candidate's last entry; transfer = sent because the leader asked for it
    VOTE_REPLY = 4
    PRE_VOTE = 5  # term is the one that the sender *would* campaign at
    PRE_VOTE_REPLY = 6
    HEARTBEAT = 7  # commit = min(match, commit); lease = promise asked; context = the round, none = no answer wanted
    HEARTBEAT_REPLY = 8  # echoes context; lease = promise given
    SNAPSHOT = 9  # metadata only; the driver transfers the data and steps this once it is ready to install
    TIMEOUT_NOW = 10  # leader -> transfer target: campaign at once
    READ_INDEX = 11  # follower -> leader (forwarded read), with the requester's context; support = 1: count me
    READ_INDEX_REPLY = 12  # index = the read index for context
    SLEEP = 13  # leader -> peer: idle at (index, commit); stop the timers; context = the sleep round
    SLEEP_REPLY = 14  # echoes context; reject = the sender has pending work
    WAKE = 15  # member -> leader: wake up; stopped leader -> member: stop waiting for this leader


class Entry(Struct, gc=False):
    term: int
    index: int
    kind: EntryKind = EntryKind.NORMAL
    data: bytes = b""


@dataclass(slots=True)
class HardState:
    """State that must be durable before dependent messages are sent (paper, figure 2)."""

    term: int = 0
    vote: int = NO_REPLICA
    commit: int = 0


@dataclass(slots=True)
class ConfState:
    """The membership of a group; joint while `voters_outgoing` is not empty (paper, section 6; thesis, 4.3).

    `learners_next` are voters of the outgoing half that turn into learners when the joint state is left.
    All tuples are sorted and free of duplicates.
    """

    voters: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    voters_outgoing: tuple[int, ...] = ()
    learners_next: tuple[int, ...] = ()
    auto_leave: bool = False


@dataclass(slots=True)
class SnapshotMeta:
    """The log position that a snapshot stands for, and the membership at it. `index` 0 means no snapshot."""

    index: int = 0
    term: int = 0
    conf_state: ConfState = field(default_factory=ConfState)


class ConfChangeKind(IntEnum):
    ADD_VOTER = 1
    ADD_LEARNER = 2
    REMOVE = 3
    UPDATE = 4  # nothing changes but the context that the driver attached


@dataclass(slots=True)
class ConfChangeSingle:
    kind: ConfChangeKind
    replica_id: int


class ConfTransition(IntEnum):
    """How a change is applied. AUTO is simple for one change, and joint with auto-leave for several."""

    AUTO = 0
    JOINT_IMPLICIT = 1  # joint, left by itself as soon as it is committed
    JOINT_EXPLICIT = 2  # joint, left by an empty change that the driver proposes


@dataclass(slots=True)
class ConfChange:
    """The payload of a CONF_CHANGE entry. No changes and transition AUTO = leave the joint state."""

    changes: tuple[ConfChangeSingle, ...] = ()
    transition: ConfTransition = ConfTransition.AUTO
    context: bytes = b""  # opaque driver data, such as the new replica's node


class Message(Struct, gc=False):
    """One Raft message. Which fields mean something depends on the type, see MessageType.

    `from_id` and `to_id` are replica ids. `term` is the sender's term (PRE_VOTE: the one to be).
    """

    type: MessageType
    to_id: int
    from_id: int = NO_REPLICA
    term: int = 0
    log_term: int = 0
    index: int = 0
    commit: int = 0
    entries: tuple[Entry, ...] = ()
    reject: bool = False
    reject_hint: int = 0
    transfer: bool = False
    lease: bool = False
    context: bytes = b""
    snapshot: SnapshotMeta | None = None
    lost: int = 0  # per-start nonce if the sender lost log records, else 0; index = its durable index
    support: int = 0  # HEARTBEAT_REPLY: epoch in which the sender's node supports the leader's; HEARTBEAT: 1 = asked


class Role(IntEnum):
    FOLLOWER = 0
    PRE_CANDIDATE = 1
    CANDIDATE = 2
    LEADER = 3


class ReadState(Struct, gc=False):
    """Reads asked with `context` may be served once `applied >= index`; only in `term` (a new context per attempt)."""

    context: bytes
    index: int
    term: int


class AppendAck(Struct, gc=False):
    """The token that the driver returns once a Ready's writes are durable.

    It carries the last entry's index *and* term, to detect acks for entries that a later append replaced (the ABA
    problem of asynchronous log writes).
    """

    number: int  # of the Ready; acks come back in this order
    term: int  # the core's term when the Ready was made
    last_index: int = 0  # last appended entry, 0 = none
    last_term: int = 0
    snapshot_index: int = 0  # 0 = none


class Ready(Struct, gc=False):
    """A group's pending work. See the package docstring for the processing order."""

    messages: list[Message]  # can be sent before this Ready is durable
    after_append: list[Message]  # send only once this Ready's hard_state, entries and snapshot are durable
    hard_state: HardState | None  # to persist when not None
    entries: list[Entry]  # to persist; overwrite whatever is stored at and after entries[0].index
    snapshot: SnapshotMeta | None  # to install before the entries; the log restarts after it
    committed: list[Entry]  # to apply, in order; may not be durable here yet, but is so on a majority
    read_states: list[ReadState]
    ack: AppendAck | None  # hand it to `on_durable` once persisted; None = nothing to persist
    role_changed: bool  # role, term or leader differ from the last Ready

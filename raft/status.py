"""A point-in-time copy of a replica's status, for operators and tests."""

from dataclasses import dataclass, field

from raft.progress import Progress, ProgressState
from raft.types import ConfState, Role


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerStatus:
    match: int
    next: int
    state: ProgressState
    is_learner: bool
    is_active: bool  # heard from in the last election timeout or two
    inflight: int  # unacknowledged appends
    inflight_bytes: int
    pending_snapshot: int  # 0 = none

    @classmethod
    def of(cls, known: Progress) -> PeerStatus:
        return cls(
            match=known.match,
            next=known.next,
            state=known.state,
            is_learner=known.is_learner,
            is_active=known.is_active,
            inflight=len(known.inflights.queue),
            inflight_bytes=known.inflights.bytes,
            pending_snapshot=known.pending_snapshot,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    replica_id: int
    role: Role
    term: int
    vote: int
    leader_id: int
    commit: int
    applied: int
    first_index: int
    last_index: int
    stable_index: int  # last locally durable index
    conf_state: ConfState
    transfer_target: int
    asleep: bool
    barred: bool
    lease_until_ms: int | None  # leader with a lease only
    promise_ticks: int  # ticks until the replica may vote
    uncommitted_bytes: int
    progress: dict[int, PeerStatus] = field(default_factory=dict)  # leader only; itself included

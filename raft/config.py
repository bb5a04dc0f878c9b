"""The immutable settings of a replica. The driver derives them from cluster settings, alike on every replica.

Invariant: heartbeat_ticks < election_ticks, or followers would time out between heartbeats.
"""

from __future__ import annotations

from dataclasses import dataclass

from raft.types import NO_REPLICA

MEBIBYTE = 1024 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    replica_id: int
    election_ticks: int = 20
    """A follower waits for [election_ticks, 2 * election_ticks) without a leader before it campaigns."""
    heartbeat_ticks: int = 2
    tick_ms: int = 50
    """The least real time between two ticks. Only turns ticks into milliseconds for the leader lease."""
    pre_vote: bool = True
    check_quorum: bool = True
    lease_reads: bool = False
    """Heartbeats ask for a promise, and a voter that (re)starts refuses votes for one election timeout."""
    append_bytes_max: int = MEBIBYTE
    """Payload of one APPEND; the entry that reaches it still goes along."""
    inflight_messages_max: int = 64
    inflight_bytes_max: int = 8 * MEBIBYTE
    """What may be on its way to one peer, unanswered."""
    uncommitted_bytes_max: int = 64 * MEBIBYTE
    """Payload that a leader holds proposed and not committed; beyond it, proposals are refused."""
    committed_bytes_max: int = 16 * MEBIBYTE
    """Payload handed out in `Ready.committed` and not yet reported by `applied_to`."""
    spare_heartbeats: bool = False
    """A leader sends no heartbeat while appends go to every peer and are acknowledged, one every few heartbeats
    (`beats_covered`). On a node with many busy groups, heartbeats would be most of the messages."""
    late_commits: bool = False
    """A leader sends no message that tells a commit index and nothing else before the driver asks for it
    (`tell_commit`): the next append, which is seldom far where there are many of them, tells it as well."""
    commit_lag_max: int = 0
    """Entries. A hard state in which only the commit index has moved, and by no more than this since the last one, is
    not handed out (it would be with every Ready that has entries): after a restart the leader tells it again."""

    shared_rounds: bool = False
    """Rounds of reads ask in which epoch the peers' nodes support this one (support.py), so that the driver can do
    without further ones (`shared_read_index`)."""

    @property
    def beats_covered(self) -> int:
        """For how many heartbeats an append stands, and its answer. So a peer hears from its leader within half of the
        time for which it waits, and one loss does no harm."""
        return max(1, self.election_ticks // (2 * self.heartbeat_ticks) - 1)

    def __post_init__(self) -> None:
        """Raises ValueError."""
        if self.replica_id <= NO_REPLICA:
            raise ValueError("replica_id must be positive")
        if not 0 < self.heartbeat_ticks < self.election_ticks:
            raise ValueError("heartbeat_ticks must be at least 1 and less than election_ticks")
        if self.lease_reads and not self.check_quorum:
            raise ValueError(
                "lease_reads needs check_quorum: without it, voters may elect a new leader during the lease"
            )
        if self.commit_lag_max < 0:
            raise ValueError("commit_lag_max must not be negative")
        for name in (
            "tick_ms",
            "append_bytes_max",
            "inflight_messages_max",
            "inflight_bytes_max",
            "uncommitted_bytes_max",
            "committed_bytes_max",
        ):
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be positive")

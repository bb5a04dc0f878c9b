"""The immutable settings of a replica. The driver derives them from cluster settings, alike on every replica.

Invariant: heartbeat_ticks < election_ticks, or followers would time out between heartbeats.
"""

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
    """Minimum real time between ticks. Used only to convert the leader lease to milliseconds."""
    pre_vote: bool = True
    check_quorum: bool = True
    lease_reads: bool = False
    """Heartbeats ask for a promise, and a voter that (re)starts refuses votes for one election timeout."""
    append_bytes_max: int = MEBIBYTE
    """Payload limit of one APPEND. The entry that reaches the limit is included."""
    inflight_messages_max: int = 64
    inflight_bytes_max: int = 8 * MEBIBYTE
    """Limit on unacknowledged appends to one peer."""
    uncommitted_bytes_max: int = 64 * MEBIBYTE
    """Limit on a leader's uncommitted payload. Further proposals are rejected."""
    committed_bytes_max: int = 16 * MEBIBYTE
    """Payload handed out in `Ready.committed` and not yet reported by `applied_to`."""
    spare_heartbeats: bool = False
    """Skip heartbeats while every peer receives and acknowledges an append within `beats_covered` intervals.

    Otherwise heartbeats would dominate the traffic of a node with many busy groups.
    """
    late_commits: bool = False
    """Piggyback the commit index on the next append, which comes soon under load.

    Commit-only messages are sent only when the driver calls `tell_commit`.
    """
    commit_lag_max: int = 0
    """How many entries the stored commit index may lag.

    This avoids a hard state write in every Ready that has entries. The leader resends the index after a restart.
    """

    shared_rounds: bool = False
    """Read rounds collect support epochs (support.py), so that `shared_read_index` can skip later rounds."""
    term_skip: int = 0
    """Terms that the first campaign skips. Pass a random number if the stored state may be an older copy.

    Logs are compared by index and term alone. A majority that was restored from older copies would reuse the terms that
    it has forgotten, and a replica with the original entries of those terms could not tell that its log differs.
    """

    @property
    def beats_covered(self) -> int:
        """Number of heartbeats that an acknowledged append replaces.

        A peer still hears from its leader within half an election timeout, so one lost message is harmless.
        """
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
        for name in ("commit_lag_max", "term_skip"):
            if getattr(self, name) < 0:
                raise ValueError(f"{name} must not be negative")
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

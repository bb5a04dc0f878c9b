"""The sizes, rates and fault weights of a run, drawn by swarm.py.

`_us` is microseconds of simulated time, `_ms` milliseconds and `_ticks` a replica's ticks.

Invariant: options stay within Raft's fault model: bounded clock drift for leader leases, no silent loss of synced data,
    and no altered messages.
"""

from dataclasses import dataclass, field

TICK_MS = 50
LEASE_SHARE = 0.8  # lease length as a share of the election timeout


@dataclass(slots=True)
class NetworkOptions:
    latency_us: tuple[int, int] = (500, 5_000)
    ordered: bool = True  # in-order links, as in TCP; otherwise each message is delayed independently
    loss: float = 0.0
    duplicate: float = 0.0
    late: float = 0.0  # fraction of messages delayed by up to `late_us` more
    late_us: int = 0
    late_handover: float = 0.0  # fraction of TIMEOUT_NOW messages delayed by up to three election timeouts


@dataclass(slots=True)
class DiskOptions:
    sync_us: tuple[int, int] = (300, 2_000)
    slow: float = 0.0  # fraction of syncs that take up to `slow_us` longer
    slow_us: int = 0
    synced_at_crash: float = 0.5  # chance that a sync in flight at a crash completed (its ack is lost)
    torn_at_crash: float = 0.3  # otherwise, chance that a prefix of its Readys is durable


@dataclass(slots=True)
class FaultWeights:
    """Relative frequency of each fault. 0 disables it for this run."""

    crash: int = 0
    crash_leader: int = 0
    crash_candidate: int = 0
    crash_all: int = 0
    partition: int = 0
    isolate_leader: int = 0
    split_halves: int = 0  # partition the two halves of a joint configuration
    one_way: int = 0
    one_ear: int = 0  # the leader reaches no peer and receives from only one
    heal: int = 0
    pause: int = 0
    pause_leader: int = 0
    slow_disk: int = 0
    damage: int = 0  # a replica loses synced log records and detects it (checksum mismatch)


@dataclass(slots=True)
class WorkWeights:
    """Relative frequency of each client and driver request."""

    propose: int = 10
    propose_stale: int = 0  # to any replica that considers itself leader
    read_index: int = 0
    lease_read: int = 0
    transfer: int = 0
    conf_change: int = 0
    demote_leader: int = 0
    replace_all: int = 0  # replace all voters but the leader in one joint change
    flush: int = 0  # make the applied state durable
    compact: int = 0
    campaign: int = 0  # an unnecessary election
    campaign_hard: int = 0  # the same, without PreVote
    false_evidence: int = 0
    sleep: int = 0


@dataclass(slots=True)
class Options:
    seed: int
    profile: str
    voters: int = 3
    learners: int = 0
    replicas_max: int = 7  # limit on ids ever used, including removed replicas
    fault_ticks: int = 120
    election_ticks: int = 8
    heartbeat_ticks: int = 1
    pre_vote: bool = True
    check_quorum: bool = True
    lease_reads: bool = False
    append_bytes_max: int = 1 << 20
    inflight_messages_max: int = 64
    inflight_bytes_max: int = 8 << 20
    uncommitted_bytes_max: int = 64 << 20
    committed_bytes_max: int = 16 << 20
    commit_lag_max: int = 0  # entries
    spare_heartbeats: bool = False
    reads_at_once: bool = False  # the driver starts and answers ReadIndex rounds without a Ready
    shared_rounds: bool = False  # reads ask the peers' nodes to confirm their support for this node
    defers: bool = False  # `defer_followers` after each commit, and never `resume_followers`
    late_commits: bool = False  # without `tell_commit`; heartbeats carry the commit index
    inherits: bool = False  # the first initial member leads without an election
    drift: float = 0.0  # clocks run at [1 - drift, 1 + drift]
    late_tick: float = 0.0  # fraction of ticks that are late, as in a busy process
    iteration_us: int = 0  # the driver gathers events this long before it takes a Ready; 0 = one Ready per event
    apply_us: int = 0  # committed entries are applied up to this much later; 0 = at once
    value_bytes: tuple[int, int] = (4, 12)
    batch_max: int = 3
    work_us: int = 40_000  # mean time between two requests
    fault_us: int = 400_000  # mean time between two faults; each lasts about as long
    restart_us: int = 400_000  # mean downtime of a crashed replica
    evidence: bool = True  # the driver reports closed connections (crash detection)
    snapshot_us: tuple[int, int] = (2_000, 80_000)
    snapshot_loss: float = 0.0
    tell_removed: float = 0.5  # chance that a removed replica is notified when it sends a message
    core_only_heals: bool = False  # heal only a quorum at the end
    network: NetworkOptions = field(default_factory=NetworkOptions)
    disk: DiskOptions = field(default_factory=DiskOptions)
    faults: FaultWeights = field(default_factory=FaultWeights)
    work: WorkWeights = field(default_factory=WorkWeights)

    def __post_init__(self) -> None:
        assert self.voters >= 1
        assert self.voters + self.learners <= self.replicas_max
        assert 1 <= self.heartbeat_ticks < self.election_ticks
        if self.lease_reads:
            fastest, slowest = 1 + self.drift, 1 - self.drift
            # A follower's promise of N ticks lasts at least N - 1 full ticks; the leader relies on 0.8 N of its own.
            assert (self.election_ticks - 1) / fastest > LEASE_SHARE * self.election_ticks / slowest

"""Gossip timings and limits. Nodes should use the same values, but safety does not depend on it.

Defaults follow memberlist's LAN profile unless noted. `__post_init__` asserts the relations between them.
"""

import math
from dataclasses import dataclass

PACKET_BYTES_MIN = 1_100
"""The smallest packet budget: a header plus one member record or the bucket digests."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GossipSettings:
    """Durations are in seconds."""

    probe_seconds: float = 1.0  # probe interval; scaled by health + 1
    probe_timeout_seconds: float = 0.5  # wait before using relays; scaled by health + 1
    ping_again_seconds: float = 0.125  # interval between unanswered pings; scaled by health + 1
    indirect_probes: int = 3  # SWIM's k
    nack_share: float = 0.8  # fraction of the timeout after which a relay nacks (Lifeguard 4.1)
    health_max: int = 8  # exclusive upper bound of the health score

    suspicion_factor: float = 4.0  # Lifeguard's alpha
    suspicion_stretch: float = 6.0  # Lifeguard's beta: maximum over minimum suspicion timeout
    confirmations: int = 2  # independent suspicions that shorten the time to its minimum

    gossip_seconds: float = 0.2  # broadcast interval while updates are pending
    gossip_targets: int = 3
    gossip_packets_max: int = 5  # per target and tick
    gossip_to_dead_seconds: float = 30.0  # keep sending to dead members this long, so that they can refute
    retransmit_factor: int = 4  # an update is sent this * ceil(log10(members + 1)) times
    reconnect_seconds: float = 10.0  # interval between pings to a dead member, which heal partitions

    push_pull_seconds: float = 30.0  # see `push_pull_interval`
    push_pull_members: int = 32  # above this size, the interval grows logarithmically
    sync_seconds: float = 1.0  # minimum interval between bucket comparisons with one peer
    sync_patience_seconds: float = 5.0  # minimum interval between comparisons while broadcasts are pending
    sync_packets_max: int = 8

    forget_seconds: float = 86_400.0  # retention of dead and left members
    sweep_seconds: float = 60.0  # interval between expiry checks
    late_seconds: float = 0.25  # a tick this late indicates a local pause, not a peer failure

    members_max: int = 4_096  # known at once, this node included
    relays_max: int = 256  # in-flight probes on behalf of other nodes
    outbox_max: int = 1_024  # datagrams that wait for `take`
    events_max: int = 16_384  # that wait for `take`; each member may change a few times in one push-pull
    conflicts_max: int = 256  # reported name conflicts to remember

    def __post_init__(self) -> None:
        assert 0 < self.probe_timeout_seconds < self.probe_seconds
        assert self.ping_again_seconds * 16 >= self.probe_seconds, "too many pings per probe"
        assert self.probe_timeout_seconds * (1 + self.nack_share) < self.probe_seconds, (
            "a nack would arrive after the probe ends"
        )
        assert 0 < self.gossip_seconds <= self.probe_seconds
        assert self.health_max >= 1
        assert self.confirmations >= 0
        assert self.suspicion_stretch >= 1
        assert self.gossip_packets_max >= 1
        assert self.events_max >= self.members_max
        assert 0 < self.sweep_seconds <= self.forget_seconds

    def retransmits(self, members: int) -> int:
        """How many times each node sends an update."""
        return self.retransmit_factor * math.ceil(math.log10(members + 1))

    def suspicion_seconds_min(self, members: int) -> float:
        """How long a suspect has to refute once all confirmations are in."""
        return self.suspicion_factor * max(1.0, math.log10(max(members, 1))) * self.probe_seconds

    def push_pull_interval(self, members: int) -> float:
        """Seconds between a node's exchanges. It grows with the cluster, because each exchange gets larger."""
        if members <= self.push_pull_members:
            return self.push_pull_seconds
        return self.push_pull_seconds * (1 + math.ceil(math.log2(members / self.push_pull_members)))

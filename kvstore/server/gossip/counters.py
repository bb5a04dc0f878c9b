"""Counters of the protocol core since startup."""

from dataclasses import dataclass, field


@dataclass(slots=True)
class Counters:
    """Rejections use a fixed set of reasons, so junk traffic cannot grow memory."""

    packets_received: int = 0
    packets_sent: int = 0
    bytes_received: int = 0  # excluding headers and signatures
    bytes_sent: int = 0
    refused: dict[str, int] = field(default_factory=dict)  # packets, records, datagrams and events, by reason
    probes: int = 0
    probes_failed: int = 0  # no response directly, through relays or over TCP
    indirect: int = 0  # probes that timed out and used relays
    stream_saved: int = 0  # probes that only TCP answered: UDP is blocked somewhere
    suspicions: int = 0  # from local probes or from updates
    deaths: int = 0  # suspicions that expired on this node
    refutations: int = 0
    late_ticks: int = 0  # this process was paused or starved
    syncs_sent: int = 0
    syncs_answered: int = 0

    def refuse(self, reason: str) -> None:
        self.refused[reason] = self.refused.get(reason, 0) + 1

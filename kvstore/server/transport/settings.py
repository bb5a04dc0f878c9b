"""Transport limits and timeouts, which may differ between nodes. `__post_init__` asserts their relations."""

from dataclasses import dataclass

from kvstore.base.limits import (
    KIB,
    PEER_MESSAGE_BYTES_MAX,
    PEER_QUEUE_BYTES_MAX,
    SNAPSHOT_BYTES_PER_SECOND,
    SNAPSHOT_SECONDS_MAX,
)
from kvstore.server.config.node import timeout_scale

HELLO_SECONDS = 5.0
BEAT_SECONDS = 0.25
CONNECTION_SILENT_SECONDS = 4.0


@dataclass(frozen=True, slots=True, kw_only=True)
class TransportSettings:
    """Seconds and bytes."""

    hello_seconds_max: float = HELLO_SECONDS  # TCP connect, upgrade and hello together
    greetings_max: int = 64  # unauthenticated connections; each may buffer one part (256 KiB)
    probe_seconds_max: float = 1.0  # a slower connect is inconclusive
    probe_linger_seconds: float = 0.05  # how long a probe waits for a reset; ~10 ms after a kill
    backoff_seconds_min: float = 0.02
    backoff_seconds_max: float = 0.25  # reconnecting after a restart must not take longer than an election
    steady_seconds: float = 1.0  # a connection that lasted this long is redialled immediately
    beat_seconds: float = BEAT_SECONDS  # the longest gap in the traffic; sleeping groups rely on it
    silent_beats_max: int = 16  # silent keepalive intervals before the connection is closed
    farewell_seconds_max: float = 0.5  # how long a close waits for the peer's answer

    plain_framing: bool = True  # offer it on Raft connections
    queue_bytes_max: int = PEER_QUEUE_BYTES_MAX
    coalesce_bytes_max: int = 256 * KIB  # queued messages are joined up to this size; a larger single one goes alone
    removed_max: int = 1_024  # queued removal notices per peer; the replica retries if one is dropped
    peers_max: int = 1_024  # connected nodes; unknown nodes beyond this are rejected

    snapshot_bytes_per_second: float = SNAPSHOT_BYTES_PER_SECOND
    snapshot_streams_max: int = 3  # each way; more would only share the same rate
    snapshot_waiting_max: int = 16  # each way; further ones are refused
    snapshot_wait_seconds_max: float = 5.0  # for a free stream of the receiver
    snapshot_answer_seconds_max: float = 30.0  # for the resume position; the receiver may wait for a stream
    snapshot_window: int = 4  # unacknowledged chunks: 1 MiB
    snapshot_attempts_max: int = 6  # consecutive connections without progress
    snapshot_backoff_seconds: float = 0.2  # doubled each time, at most 10 times as long
    snapshot_seconds_max: float = SNAPSHOT_SECONDS_MAX
    snapshot_heartbeat_seconds: float = 10.0

    @classmethod
    def for_elections(cls, election_ms: int) -> TransportSettings:
        """Fit the handshake's time limit and the keepalive interval to the minimum election timeout.

        Sleeping groups treat a node as silent after that timeout. Connections still time out after 4 s.
        """
        beat_seconds = min(BEAT_SECONDS, election_ms / 4_000)
        return cls(
            hello_seconds_max=HELLO_SECONDS * timeout_scale(election_ms),
            beat_seconds=beat_seconds,
            silent_beats_max=round(CONNECTION_SILENT_SECONDS / beat_seconds),
        )

    def __post_init__(self) -> None:
        assert 0 < self.backoff_seconds_min <= self.backoff_seconds_max
        assert self.queue_bytes_max >= self.coalesce_bytes_max
        assert self.coalesce_bytes_max <= PEER_MESSAGE_BYTES_MAX // 2
        assert self.snapshot_window >= 1
        assert self.snapshot_wait_seconds_max < self.snapshot_answer_seconds_max
        assert self.silent_beats_max >= 2

"""Logs slow requests with the time spent in each phase, in milliseconds on the boot clock.

    write   arrival -- queue --> proposed -- fsync --> durable here -- consensus --> committed -- apply --> answered
    read    arrival -- queue --> round began -- consensus --> index confirmed -- apply --> answered

The phases add up to the total. The local fsync overlaps replication: if the entry commits first, that whole interval
counts as consensus.

Invariant: timing is per entry or read round, never per operation, so the figures describe the oldest frame.
Invariant: at most LINES_MAX lines are logged per second. The next line reports how many were suppressed.
"""

import logging
from collections.abc import Iterable

from kvstore.base.clock import Clock
from kvstore.operations import first_key
from kvstore.server.metrics import Metrics
from kvstore.server.replica.proposals import Proposals, ProposedEntry
from kvstore.server.replica.read_queue import Round
from kvstore.wire.stream import Gets

logger = logging.getLogger(__name__)

LINES_MAX = 10
"""Per second. A stalled disk makes every request slow, and logging to that disk would add to the load."""
KEY_CHARACTERS_MAX = 80


class SlowLog:
    """One for each node."""

    def __init__(self, threshold_ms: int, clock: Clock, metrics: Metrics) -> None:
        """A `threshold_ms` of 0 disables the slow read and slow write lines."""
        self.threshold_ms = threshold_ms or 1 << 62
        self._clock = clock
        self._metrics = metrics
        self.iteration_ms = 0  # start of the current apply phase; taken as the commit time of its entries
        self._window_ms = 0  # start of the second that `_lines` covers
        self._lines = 0
        self._suppressed = 0

    def on_write(self, group: int, entry: ProposedEntry) -> None:
        """Call after applying the entry and before answering its requests."""
        now_ms = self._clock.boot_ms()
        began_ms = entry.arrived_ms
        if now_ms - began_ms < self.threshold_ms:
            return
        self._metrics.slow_requests += len(entry.requests)
        committed_ms = max(self.iteration_ms, entry.proposed_ms)
        durable_ms = entry.durable_ms if 0 < entry.durable_ms <= committed_ms else entry.proposed_ms
        operations = [one for request in entry.requests for one in request.write.operations]
        self._log(
            "slow write",
            now_ms,
            {
                "shard": group,
                "index": entry.index,
                "total_ms": now_ms - began_ms,
                "queue_ms": entry.proposed_ms - began_ms,
                "fsync_ms": durable_ms - entry.proposed_ms,
                "consensus_ms": committed_ms - durable_ms,
                "apply_ms": now_ms - committed_ms,
                "frames": len(entry.requests),
                "operations": len(operations),
                "bytes": sum(request.bytes for request in entry.requests),
                "key": _shown(first_key(operations[0])) if operations else "",
            },
        )

    def on_reads(self, group: int, round_: Round) -> None:
        """Call when the round's index is applied, before answering its requests."""
        now_ms = self._clock.boot_ms()
        began_ms = round_.since_ms or round_.began_ms
        if now_ms - began_ms < self.threshold_ms or not round_.requests:
            return
        self._metrics.slow_requests += len(round_.requests)
        operations = [one for request in round_.requests for one in request.operations]
        self._log(
            "slow read",
            now_ms,
            {
                "shard": group,
                "index": round_.index,
                **_read_phases(began_ms, round_.began_ms, round_.confirmed_ms, now_ms),
                "frames": len(round_.requests),
                "operations": len(operations),
                "key": _shown(first_key(operations[0])) if operations else "",
            },
        )

    def on_gets(self, group: int, frames: list[Gets], *, since_ms: int, began_ms: int, confirmed_ms: int) -> None:
        """Log a node-wide round that reached the threshold. `group` is the first key's shard, or 0 if not led here."""
        now_ms = self._clock.boot_ms()
        self._metrics.slow_requests += len(frames)
        self._log(
            "slow read",
            now_ms,
            {
                "shard": group,
                **_read_phases(since_ms, began_ms, confirmed_ms, now_ms),
                "frames": len(frames),
                "operations": sum(len(frame.keys) for frame in frames),
                "key": _shown(frames[0].keys[0]),
            },
        )

    def on_expired(self, writes: int, groups: Iterable[tuple[int, Proposals, int]]) -> None:
        """Count expired writes, and log what each shard's oldest proposal is waiting for. `groups` has each one's id,
        proposals and commit index."""
        now_ms = self._clock.boot_ms()
        self._metrics.slow_requests += writes
        for group, proposals, commit in groups:
            if not proposals.proposed:
                continue
            head = proposals.proposed[0]
            uncommitted = "a quorum" if head.durable_ms else "this disk, or a quorum"
            self._log(
                "writes without an answer",
                now_ms,
                {
                    "shard": group,
                    "index": head.index,
                    "total_ms": now_ms - head.arrived_ms,
                    "entries": len(proposals.proposed),
                    "waits_for": "apply" if head.index <= commit else uncommitted,
                },
            )

    def _log(self, message: str, now_ms: int, fields: dict[str, object]) -> None:
        if now_ms - self._window_ms >= 1_000:
            self._window_ms, self._lines = now_ms, 0
        if self._lines >= LINES_MAX:
            self._suppressed += 1
            return
        self._lines += 1
        if self._suppressed:
            fields["left_out_before"] = self._suppressed
            self._suppressed = 0
        logger.warning(message, extra=fields)


def _read_phases(since_ms: int, began_ms: int, confirmed_ms: int, now_ms: int) -> dict[str, int]:
    confirmed_ms = max(confirmed_ms, began_ms)
    return {
        "total_ms": now_ms - since_ms,
        "queue_ms": began_ms - since_ms,
        "consensus_ms": confirmed_ms - began_ms,
        "apply_ms": now_ms - confirmed_ms,
    }


def _shown(key: bytes) -> str:
    text = key.decode("utf-8", "backslashreplace")
    return text if len(text) <= KEY_CHARACTERS_MAX else text[: KEY_CHARACTERS_MAX - 3] + "..."

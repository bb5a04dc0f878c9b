"""The `health` section of a node's status: what the alert rules read from its metrics, for users without Prometheus.

Invariant: a count covers at least its window, or the time since the node started, and at most SAMPLE_SECONDS more.
Called by: admin/monitoring/observation (sample), admin/monitoring/status (describe).
"""

import logging
import math
from collections import deque
from collections.abc import Callable, Mapping
from datetime import timedelta

from kvstore.base import documents
from kvstore.base.clock import Clock
from kvstore.base.errors import Code
from kvstore.base.health import HealthRecord
from kvstore.server.metrics import Histogram, Metrics

logger = logging.getLogger(__name__)

SAMPLE_SECONDS = 10.0
CERTIFICATE_SECONDS = 14 * 86_400
CERTIFICATE_NAMES = {"node": "certificate", "ca": "CA certificate"}
LONG_STALL_SECONDS = 0.25
SLOW_FSYNC_SECONDS = 0.1


def _above(histogram: Histogram, seconds: float) -> int:
    return sum(histogram.counts[list(histogram.bounds).index(seconds) + 1 :])


def _overload_refusals(metrics: Metrics) -> int:
    answers = (*metrics.stream_requests.items(), *metrics.http_requests.items(), *metrics.etcd_requests.items())
    return sum(count for labels, count in answers if labels[-1] in (Code.OVERLOADED.name, "RESOURCE_EXHAUSTED"))


# name -> (window in seconds, as in the alert rule; the counter)
_COUNTERS: Mapping[str, tuple[int, Callable[[Metrics], int]]] = {
    "leaderships": (900, lambda metrics: metrics.leaderships),
    "rebuilds": (3_600, lambda metrics: metrics.consistency_rebuilds),
    "stalls": (300, lambda metrics: _above(metrics.loop_stall_seconds, LONG_STALL_SECONDS)),
    "fsyncs": (300, lambda metrics: metrics.fsync_seconds.count),
    "slow_fsyncs": (300, lambda metrics: _above(metrics.fsync_seconds, SLOW_FSYNC_SECONDS)),
    "slow_requests": (300, lambda metrics: metrics.slow_requests),
    "proposals_dropped": (300, lambda metrics: metrics.proposals_dropped),
    "overload_refusals": (300, _overload_refusals),
    "audit_diverted": (300, lambda metrics: metrics.audit_diverted),
    "result_trims": (300, lambda metrics: metrics.result_trims),
    "idempotency_refusals": (300, lambda metrics: metrics.idempotency_refusals),
    "sessions_expired": (300, lambda metrics: metrics.sessions_expired),
    "connections_refused": (300, lambda metrics: metrics.connections_refused),
    "handshakes_failed": (300, lambda metrics: metrics.tls_handshakes_failed),
    "auth_failures": (300, lambda metrics: metrics.auth_failures),
    "auth_denials": (300, lambda metrics: metrics.auth_denials),
}
_SAMPLES_MAX = int(max(window for window, _ in _COUNTERS.values()) / SAMPLE_SECONDS) + 2


def state_of(record: HealthRecord) -> documents.HealthState:
    return {
        "state": "unhealthy" if record.reasons else "recovering" if record.probation_ms else "healthy",
        "reasons": [{"kind": str(one.kind), "text": one.text} for one in record.reasons],
        "probation_seconds": math.ceil(record.probation_ms / 1_000),
    }


class Health:
    def __init__(self, metrics: Metrics, clock: Clock) -> None:
        self._metrics = metrics
        self._clock = clock
        self._samples = deque([(clock.boot_ms(), dict.fromkeys(_COUNTERS, 0))], maxlen=_SAMPLES_MAX)
        self._next_warning_ms: dict[str, float] = {}  # by kind of certificate

    def sample(self) -> None:
        """Call this at least every SAMPLE_SECONDS."""
        now_ms = self._clock.boot_ms()
        if now_ms - self._samples[-1][0] >= SAMPLE_SECONDS * 1_000:
            self._samples.append((now_ms, {name: count(self._metrics) for name, (_, count) in _COUNTERS.items()}))
        for kind, left in self._certificates().items():
            self._warn_of_expiry(kind, left, now_ms)

    def describe(self) -> documents.HealthCounts:
        now_ms, recent = self._clock.boot_ms(), {}
        for name, (window, count) in _COUNTERS.items():
            earlier = (one for one in reversed(self._samples) if one[0] <= now_ms - window * 1_000)
            at_ms, counts = next(earlier, self._samples[0])
            recent[name] = {"count": count(self._metrics) - counts[name], "seconds": (now_ms - at_ms) / 1_000}
        restarts = self._metrics.gauge("kvstore_host_restart_age_seconds")  # by "node,reason"
        return {
            "certificate_seconds": self._certificates(),
            "recent": documents.checked(recent, documents.RecentCounts),
            "restart_age_seconds": restarts,
        }

    def _certificates(self) -> dict[str, float]:
        """Seconds until expiry, by kind; negative afterwards."""
        return {
            kind: left for kind, left in self._metrics.gauge("kvstore_tls_expiry_seconds").items() if left < math.inf
        }

    def _warn_of_expiry(self, kind: str, left: float, now_ms: int) -> None:
        """Warn daily, then each time half of the remaining time has passed, and hourly after the expiry."""
        if left >= CERTIFICATE_SECONDS:
            self._next_warning_ms.pop(kind, None)
        elif now_ms >= self._next_warning_ms.get(kind, now_ms):
            self._next_warning_ms[kind] = now_ms + 1_000 * (min(left / 2, 86_400) if left > 0 else 3_600)
            name, span = CERTIFICATE_NAMES.get(kind, kind), timedelta(seconds=int(abs(left)))
            if left > 0:
                logger.warning("the TLS %s expires in %s; replace it, or new connections will fail", name, span)
            else:
                logger.error("the TLS %s expired %s ago; new connections fail until it is replaced", name, span)

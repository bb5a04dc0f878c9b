"""The Prometheus metrics of consumer loops. All loops that are given one registry share them, labelled by queue."""

import threading
from weakref import WeakKeyDictionary

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

OUTCOMES = ("acknowledged", "retried", "dead", "released", "settled", "lost")
SECONDS = (0.001, 0.005, 0.025, 0.1, 0.25, 1, 5, 30, 300, 3600)

_SHARED: WeakKeyDictionary[CollectorRegistry, tuple[Counter, Counter, Counter, Gauge, Gauge, Gauge, Histogram]]
_SHARED = WeakKeyDictionary()
_LOCK = threading.Lock()


class ConsumerMetrics:
    def __init__(self, registry: CollectorRegistry, queue: str) -> None:
        with _LOCK:
            if registry not in _SHARED:
                _SHARED[registry] = _register(registry)
        messages, timeouts, errors, slots, running, waiting, seconds = _SHARED[registry]
        self.messages = {outcome: messages.labels(queue, outcome) for outcome in OUTCOMES}
        self.timeouts, self.errors = timeouts.labels(queue), errors.labels(queue)
        self.slots, self.running, self.seconds = slots.labels(queue), running.labels(queue), seconds.labels(queue)
        self.waiting_for_room = waiting.labels(queue)


def _register(registry: CollectorRegistry) -> tuple[Counter, Counter, Counter, Gauge, Gauge, Gauge, Histogram]:
    name, labels = "kvstore_consumer_{}".format, ["queue"]
    return (
        Counter(name("messages"), "Deliveries, by how they ended.", [*labels, "outcome"], registry=registry),
        Counter(name("timeouts"), "Handlers that exceeded their timeout.", labels, registry=registry),
        Counter(name("errors"), "Failures of the loop's own requests.", labels, registry=registry),
        Gauge(name("slots"), "Messages that may be handled at once.", labels, registry=registry),
        Gauge(name("running"), "Messages that are being handled.", labels, registry=registry),
        Gauge(name("waiting_for_room"), "Of those, the ones that a full store refused.", labels, registry=registry),
        Histogram(name("handler_seconds"), "Duration of a handler.", labels, buckets=SECONDS, registry=registry),
    )

"""The Prometheus metrics of consumer loops. All loops of one registry share them, labelled by keyspace and queue."""

import threading
from weakref import WeakKeyDictionary

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

OUTCOMES = ("acknowledged", "retried", "dead", "released", "settled", "lost")
SECONDS = (0.001, 0.005, 0.025, 0.1, 0.25, 1, 5, 30, 300, 3600)

_LABELS = ("keyspace", "queue")
_SHARED: WeakKeyDictionary[CollectorRegistry, tuple[Counter, Counter, Counter, Gauge, Gauge, Gauge, Histogram]]
_SHARED = WeakKeyDictionary()
_LOCK = threading.Lock()


class ConsumerMetrics:
    def __init__(self, registry: CollectorRegistry, keyspace: str, queue: str) -> None:
        with _LOCK:
            if registry not in _SHARED:
                _SHARED[registry] = _register(registry)
        messages, timeouts, errors, slots, running, waiting, seconds = _SHARED[registry]
        self._families = _SHARED[registry]
        self._labels = labels = keyspace, queue
        self.messages = {outcome: messages.labels(*labels, outcome) for outcome in OUTCOMES}
        self.timeouts, self.errors = timeouts.labels(*labels), errors.labels(*labels)
        self.slots, self.running = slots.labels(*labels), running.labels(*labels)
        self.seconds, self.waiting_for_room = seconds.labels(*labels), waiting.labels(*labels)

    def remove_if_unused(self) -> None:
        """For a keyspace that is gone. Its series stay if another loop still has slots in it."""
        if not any(sample.value for family in self.slots.collect() for sample in family.samples):
            for family in self._families:
                family.remove_by_labels(dict(zip(_LABELS, self._labels, strict=True)))


def _register(registry: CollectorRegistry) -> tuple[Counter, Counter, Counter, Gauge, Gauge, Gauge, Histogram]:
    name, labels = "kvstore_consumer_{}".format, _LABELS
    return (
        Counter(name("messages"), "Deliveries, by how they ended.", [*labels, "outcome"], registry=registry),
        Counter(name("timeouts"), "Handlers that exceeded their timeout.", labels, registry=registry),
        Counter(name("errors"), "Failures of the loop's own requests.", labels, registry=registry),
        Gauge(name("slots"), "Messages that may be handled at once.", labels, registry=registry),
        Gauge(name("running"), "Messages that are being handled.", labels, registry=registry),
        Gauge(name("waiting_for_room"), "Of those, the ones that a full store refused.", labels, registry=registry),
        Histogram(name("handler_seconds"), "Duration of a handler.", labels, buckets=SECONDS, registry=registry),
    )

"""Renders one keyspace as the metrics of an etcd member, under etcd's names, labels and buckets.

Invariant: a scrape needs no leader, and holds no figure of another keyspace, apart from totals of the whole node.
Invariant: label values are method names, status codes, versions and the ids of the keyspace's members.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass

from prometheus_client import ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from kvstore.operations.etcd import Range, Remove, Update
from kvstore.server.api.etcd.directory import Keyspace
from kvstore.server.api.etcd.maintenance import CLUSTER_VERSION, SERVER_VERSION, SIZE_MIN
from kvstore.server.api.etcd.rpc import Method
from kvstore.server.api.etcd.traffic import Traffic
from kvstore.server.gossip.driver import GossipDriver
from kvstore.server.metrics import Histogram, Metrics
from kvstore.server.service.availability import Availability, ReplicaStatus
from kvstore.server.service.key_counts import KeyCounts
from kvstore.server.service.protocol import DataService, TenantActions
from kvstore.server.transport.connection import LinkStats

_GRPC_LABELS = ("grpc_type", "grpc_service", "grpc_method")
_WATCH = "/etcdserverpb.Watch/Watch"
_BIDIRECTIONAL = (_WATCH, "/etcdserverpb.Lease/LeaseKeepAlive")
_CODES = {"OK": "OK", "CANCELLED": "Canceled"}  # the others differ from Go's only in case


@dataclass(frozen=True, slots=True, kw_only=True)
class Exporter:
    node_name: str
    metrics: Metrics
    service: DataService
    availability: Availability
    tenants: TenantActions
    key_counts: KeyCounts
    gossip: GossipDriver
    links: Callable[[], Mapping[str, LinkStats]]  # by node id

    async def render(self, keyspace: Keyspace, methods: Iterable[Method], member_id: Callable[[str], int]) -> bytes:
        """Prometheus' text format."""
        name, number = keyspace.name, keyspace.number
        keys = None
        if (revision := self.availability.applied_revision(number)) is not None:
            keys = await self.key_counts.get(name, number, revision, self.service.slices(name))
        replica = self.availability.replica_status(number)
        families = [
            *self._server(keyspace, member_id(self.node_name)),
            *self._size(number, replica),
            *_operations(keyspace.traffic),
            *_calls(keyspace.traffic, methods),
            *self._node(),
        ]
        if replica is not None:
            families += [*_replica(replica), *self._peers(replica, member_id)]
        if keys is not None:
            families.append(_gauge("etcd_debugging_mvcc_keys_total", "Keys at the latest count.", keys))
        return generate_latest(_Collected(families))

    def _server(self, keyspace: Keyspace, member: int) -> Iterator[Metric]:
        leader, traffic = keyspace.leader(), keyspace.traffic
        yield _info("etcd_server_id", "server_id", f"{member:x}")
        yield _info("etcd_server_version", "server_version", SERVER_VERSION)
        yield _info("etcd_cluster_version", "cluster_version", CLUSTER_VERSION.rpartition(".")[0])
        yield _gauge("etcd_server_has_leader", "1 if this node knows a live leader.", leader is not None)
        yield _gauge("etcd_server_is_leader", "1 if this node leads the keyspace.", leader == self.node_name)
        yield _gauge("etcd_server_proposals_pending", "Writes through this node in progress.", traffic.writes_pending)
        text = "Writes through this node that timed out or found no leader."
        yield _counter("etcd_server_proposals_failed", text, traffic.writes_failed)
        watches = self.metrics.gauge("kvstore_keyspace_watches").get(keyspace.name, 0)
        yield _gauge("etcd_debugging_mvcc_watcher_total", "Open watches.", watches)
        streams = traffic.methods[_WATCH].started - sum(traffic.methods[_WATCH].handled.values())
        yield _gauge("etcd_debugging_mvcc_watch_stream_total", "Open watch streams.", streams)

    def _size(self, number: int, replica: ReplicaStatus | None) -> Iterator[Metric]:
        """Alerts divide the size by the quota, so the two must meet exactly when writes are refused."""
        if not number:
            return
        usage = self.tenants.describe(number)
        size, quota = usage["used_bytes"], usage["quota_bytes"]
        if not quota and replica is not None:
            size = max(SIZE_MIN, replica.size)  # as in Status
        yield _gauge("etcd_server_quota_backend_bytes", "The keyspace's quota; +Inf without one.", quota or math.inf)
        text = "The size that counts towards the quota; without one, data and history."
        yield _gauge("etcd_mvcc_db_total_size_in_bytes", text, size)
        yield _gauge("etcd_mvcc_db_total_size_in_use_in_bytes", text, size)

    def _node(self) -> Iterator[Metric]:
        for name, text, histogram in (
            ("etcd_disk_wal_fsync_duration_seconds", "Log commits of the node.", self.metrics.fsync_seconds),
            ("etcd_disk_backend_commit_duration_seconds", "State flushes of the node.", self.metrics.flush_seconds),
        ):
            yield _histograms(name, text, (), {(): histogram.doubling})
        yield from ProcessCollector(registry=None).collect()

    def _peers(self, replica: ReplicaStatus, member_id: Callable[[str], int]) -> Iterator[Metric]:
        """The links to the keyspace's other replicas, which carry the messages of all keyspaces."""
        sent = CounterMetricFamily("etcd_network_peer_sent_bytes", "Bytes sent to a node.", labels=("To",))
        received = CounterMetricFamily("etcd_network_peer_received_bytes", "Bytes from a node.", labels=("From",))
        failed = CounterMetricFamily("etcd_network_peer_sent_failures", "Raft messages dropped.", labels=("To",))
        links, round_trips = self.links(), dict[tuple[str, ...], Histogram]()
        for node, name in replica.nodes.items():
            if (link := links.get(node)) is None:
                continue
            labels = (f"{member_id(name):x}",)
            sent.add_metric(labels, link.bytes_sent)
            received.add_metric(labels, link.bytes_received)
            failed.add_metric(labels, link.messages_dropped)
            if (histogram := self.gossip.round_trips(node)) is not None:
                round_trips[labels] = histogram
        yield from (sent, received, failed)
        yield _histograms("etcd_network_peer_round_trip_time_seconds", "Gossip probes.", ("To",), round_trips)


def _replica(replica: ReplicaStatus) -> Iterator[Metric]:
    yield _counter("etcd_server_leader_changes_seen", "Leaders that this replica has seen.", replica.leaders_seen)
    yield _gauge("etcd_server_is_learner", "1 if this replica does not vote.", replica.is_learner)
    yield _gauge("etcd_server_proposals_committed_total", "The commit index.", replica.commit_index)
    yield _gauge("etcd_server_proposals_applied_total", "The applied index.", replica.applied_index)
    yield _gauge("etcd_debugging_mvcc_current_revision", "The applied revision.", replica.revision)
    yield _gauge("etcd_debugging_mvcc_compact_revision", "The last compaction.", replica.compacted_revision)


def _operations(traffic: Traffic) -> Iterator[Metric]:
    def served(*names: str) -> int:
        return sum([traffic.methods[f"/etcdserverpb.KV/{name}"].handled["OK"] for name in names])

    steps, text = traffic.txn_steps, "Served by this node, alone or in a transaction."
    yield _counter("etcd_mvcc_put", text, served("Put") + steps[Update])
    yield _counter("etcd_mvcc_delete", text, served("DeleteRange") + steps[Remove])
    yield _counter("etcd_mvcc_range", text, served("Range", "RangeStream") + steps[Range])
    yield _counter("etcd_mvcc_txn", "Transactions served by this node.", served("Txn"))


def _calls(traffic: Traffic, methods: Iterable[Method]) -> Iterator[Metric]:
    started = CounterMetricFamily("grpc_server_started", "RPCs started.", labels=_GRPC_LABELS)
    handled = CounterMetricFamily("grpc_server_handled", "RPCs completed.", labels=(*_GRPC_LABELS, "grpc_code"))
    seconds: dict[tuple[str, ...], Histogram] = {}
    for method in methods:
        kind = "bidi_stream" if method.path in _BIDIRECTIONAL else "server_stream" if method.streaming else "unary"
        labels, counts = (kind, *method.path[1:].split("/")), traffic.methods[method.path]
        started.add_metric(labels, counts.started)
        for code, count in counts.handled.items():
            handled.add_metric((*labels, _CODES.get(code) or code.title().replace("_", "")), count)
        if counts.seconds.count:
            seconds[labels] = counts.seconds
    yield from (started, handled)
    yield _histograms("grpc_server_handling_seconds", "Latency of unary RPCs.", _GRPC_LABELS, seconds)
    every = traffic.methods.values()
    received, sent = sum([one.received_bytes for one in every]), sum([one.sent_bytes for one in every])
    yield _counter("etcd_network_client_grpc_received_bytes", "Bytes of gRPC requests.", received)
    yield _counter("etcd_network_client_grpc_sent_bytes", "Bytes of gRPC responses.", sent)


def _gauge(name: str, text: str, value: float) -> Metric:
    return GaugeMetricFamily(name, text, value=value)


def _counter(name: str, text: str, value: float) -> Metric:
    """The library appends `_total`."""
    return CounterMetricFamily(name, text, value=value)


def _info(name: str, label: str, value: str) -> Metric:
    family = GaugeMetricFamily(name, "Always 1.", labels=(label,))
    family.add_metric((value,), 1)
    return family


def _histograms(name: str, text: str, labels: tuple[str, ...], values: Mapping[tuple[str, ...], Histogram]) -> Metric:
    family = HistogramMetricFamily(name, text, labels=labels)
    for label_values, histogram in values.items():
        family.add_metric(label_values, histogram.cumulative(), histogram.sum)
    return family


class _Collected(Collector):
    def __init__(self, families: list[Metric]) -> None:
        self._families = families

    def collect(self) -> list[Metric]:
        return self._families

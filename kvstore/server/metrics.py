"""A node's Prometheus metrics.

`prometheus_client.Counter.inc` takes a lock and about 0.5 us, while `+= 1` on an attribute takes 20 ns. So counters are
attributes, histograms are lists and gauges are callbacks. One collector renders them on each scrape.

Invariant: each value has one writer, the event loop or a storage thread. A scrape may see a histogram's sum and buckets
           one observation apart, but never a torn value.
Invariant: each node has its own registry, so nodes can share a process.
Invariant: label values come from fixed sets, never from client input.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from kvstore import __version__

LATENCY_BOUNDS: tuple[float, ...] = (
    0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
)  # fmt: skip
"""Seconds, from a cached fsync to a client timeout."""
KEYSPACE_LATENCY_BOUNDS: tuple[float, ...] = (0.001, 0.005, 0.025, 0.1, 0.5, 2.5)
"""Seconds. They are few, because each of up to 1,000 keyspaces has a series for each."""
SIZE_BOUNDS: tuple[float, ...] = (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 2048, 4096)
"""Items per batch."""


class Histogram:
    """Counts by bucket. `observe` costs about 0.3 us; observe a batch once, with `times`."""

    __slots__ = ("bounds", "counts", "sum")

    def __init__(self, bounds: Sequence[float] = LATENCY_BOUNDS) -> None:
        assert list(bounds) == sorted(set(bounds))
        self.bounds = bounds  # upper, inclusive
        self.counts = [0] * (len(bounds) + 1)  # not cumulative; the last is +Inf
        self.sum = 0.0

    def observe(self, value: float, times: int = 1) -> None:
        self.counts[bisect_left(self.bounds, value)] += times
        self.sum += value * times

    @property
    def count(self) -> int:
        return sum(self.counts)

    def cumulative(self) -> list[tuple[str, float]]:
        """(le, cumulative count) pairs, as Prometheus expects."""
        total = 0
        buckets: list[tuple[str, float]] = []
        for bound, count in zip((*map(str, self.bounds), "+Inf"), self.counts, strict=True):
            total += count
            buckets.append((bound, total))
        return buckets


def doubling_bounds(first: float, count: int) -> tuple[float, ...]:
    """etcd's kind of buckets."""
    return tuple([first * 2**power for power in range(count)])


class DiskHistogram(Histogram):
    """Also counts in the buckets of etcd's disk metrics, which cannot be derived from ours."""

    __slots__ = ("doubling",)

    def __init__(self) -> None:
        super().__init__()
        self.doubling = Histogram(doubling_bounds(0.001, 14))

    def observe(self, value: float, times: int = 1) -> None:
        super().observe(value, times)
        self.doubling.observe(value, times)


# (attribute of Metrics, name without _total, help)
_COUNTERS: tuple[tuple[str, str, str], ...] = (
    ("proposals", "kvstore_raft_proposals", "Commands proposed by leaders on this node."),
    ("proposals_dropped", "kvstore_raft_proposals_dropped",
     "Commands rejected with OVERLOADED before being proposed."),
    ("proposals_expired", "kvstore_raft_proposals_expired",
     "Proposed commands that timed out with an unknown outcome."),
    ("commits", "kvstore_raft_commits", "Log entries committed."),
    ("applies", "kvstore_raft_applies", "Commands applied to the state machine."),
    ("reads_linearizable", "kvstore_reads_linearizable", "Reads served through ReadIndex or a leader lease."),
    ("reads_stale", "kvstore_reads_stale", "Stale reads served."),
    ("leader_changes", "kvstore_raft_leader_changes", "Leader changes seen by local replicas."),
    ("leaderships", "kvstore_raft_leaderships",
     "Times a local replica became leader. The cluster-wide sum counts each change once."),
    ("elections", "kvstore_raft_elections", "Elections started, excluding PreVote."),
    ("raft_messages_sent", "kvstore_raft_messages_sent", "Raft messages sent."),
    ("raft_messages_received", "kvstore_raft_messages_received", "Raft messages received."),
    ("raft_messages_dropped", "kvstore_raft_messages_dropped",
     "Raft messages dropped on a full queue or broken connection. Raft resends them."),
    ("snapshots_sent", "kvstore_snapshots_sent", "Snapshots sent completely."),
    ("snapshots_installed", "kvstore_snapshots_installed", "Snapshots installed."),
    ("splits", "kvstore_shard_splits", "Splits applied, counted by every replica."),
    ("merges", "kvstore_shard_merges", "Merges applied, counted by every replica."),
    ("sessions_expired", "kvstore_sessions_expired", "Mutations rejected with SESSION_EXPIRED."),
    ("idempotency_refusals", "kvstore_idempotency_refusals", "New idempotency keys refused for lack of memory."),
    ("result_trims", "kvstore_result_trims", "Times that a leader dropped stored results early to save memory."),
    ("keys_expired", "kvstore_keys_expired", "Keys deleted by their TTL, counted by the leader."),
    ("lock_waits", "kvstore_lock_conflicts", "Operations that met a transaction's lock."),
    ("lock_refusals", "kvstore_lock_refusals", "Operations refused because of a lock; the caller retries them."),
    ("read_snapshot_retries", "kvstore_read_snapshot_retries", "Failed attempts to lock a read snapshot's shards."),
    ("read_snapshots", "kvstore_read_snapshots", "Read snapshots that this node has taken for its callers."),
    ("scan_lock_rounds", "kvstore_scan_lock_rounds", "Times that scans paused the writes to several shards."),
    ("leases_expired", "kvstore_leases_expired", "Leases that were not renewed in time, counted by the leader."),
    ("txn_aborts", "kvstore_txn_aborts", "Attempts at a two-phase commit that this node gave up."),
    ("txn_commits", "kvstore_txn_commits", "Two-phase commits that this node coordinated."),
    ("txn_resolved", "kvstore_txn_resolved", "Abandoned locks and commit records that this node resolved."),
    ("watch_events", "kvstore_watch_events", "Events sent to watchers."),
    ("watch_catchups", "kvstore_watch_catchups", "Times a watch read history to catch up."),
    ("clock_jumps", "kvstore_clock_jumps",
     "Wall clock jumps detected. Entry timestamps smooth them out."),
    ("consistency_checks", "kvstore_consistency_checks",
     "Consistency checks run as leader."),
    ("consistency_checks_incomplete", "kvstore_consistency_checks_incomplete",
     "Checks that found no difference but missed a replica."),
    ("consistency_mismatches", "kvstore_consistency_mismatches",
     "Checks that found different hashes or conflicting logs."),
    ("consistency_rebuilds", "kvstore_consistency_rebuilds",
     "Local replicas that a check stopped for rebuilding."),
    ("damaged_records", "kvstore_storage_damaged_records", "Times a replica met a damaged or missing record."),
    ("automatic_defrags", "kvstore_storage_automatic_defrags", "Defragmentations that this node began by itself."),
    ("slow_requests", "kvstore_slow_requests",
     "Frames that exceeded --slow-request-ms on the leader, logged or not."),
    ("stream_operations", "kvstore_stream_operations", "Operations served over client streams."),
    ("stream_bytes_received", "kvstore_stream_received_bytes", "Bytes received on client streams."),
    ("stream_bytes_sent", "kvstore_stream_sent_bytes", "Bytes sent on client streams."),
    ("stream_forwarded", "kvstore_stream_forwarded", "Client frames forwarded to the leader."),
    ("stream_malformed", "kvstore_stream_malformed",
     "Client streams closed for protocol violations."),
    ("connections_refused", "kvstore_http_connections_refused",
     "Connections refused at the client connection limit."),
    ("auth_failures", "kvstore_auth_failures", "Requests with missing, unknown or expired credentials."),
    ("auth_denials", "kvstore_auth_denials", "Requests refused for lack of a grant or role."),
    ("auth_anonymous", "kvstore_auth_anonymous", "Requests without credentials served by --auth-mode accept."),
    ("audit_dropped", "kvstore_audit_dropped", "Audit events dropped by the rate limit."),
    ("audit_diverted", "kvstore_audit_diverted", "Audit lines sent to the node's log because --audit-log took none."),
    ("tls_handshakes_failed", "kvstore_tls_handshakes_failed", "Incoming TLS handshakes that failed or timed out."),
    ("tls_plaintext_opened", "kvstore_tls_plaintext_opened",
     "Incoming connections that used plaintext although this node has TLS."),
    ("etcd_connections_dropped", "kvstore_etcd_connections_dropped",
     "HTTP/2 connections closed for a protocol error, a flood, a stalled reader or lack of buffer space."),
    ("etcd_snapshot_bytes", "kvstore_etcd_snapshot_bytes", "Bytes of etcd snapshots sent."),
    ("connections_cut", "kvstore_http_connections_cut",
     "Connections that were too slow to send headers or read a response, or kept large TLS buffers."),
)  # fmt: skip

# (attribute of Metrics, name, help)
_HISTOGRAMS: tuple[tuple[str, str, str], ...] = (
    ("commit_seconds", "kvstore_raft_commit_seconds", "Latency from proposal to result, on the leader."),
    ("fsync_seconds", "kvstore_log_fsync_seconds", "Log commit duration, including fsync."),
    ("flush_seconds", "kvstore_state_flush_seconds", "Time to flush applied state to disk."),
    ("apply_seconds", "kvstore_apply_seconds", "Time to apply one batch of entries."),
    ("loop_stall_seconds", "kvstore_loop_stall_seconds", "Event loop lag, sampled every tick."),
    ("gc_seconds", "kvstore_gc_seconds", "Garbage collection pauses."),
    (
        "log_batch_entries",
        "kvstore_log_batch_entries",
        "Write jobs (usually one entry each) per log commit.",
    ),
    ("entry_commands", "kvstore_raft_entry_commands", "Commands per proposed entry."),
)

# name -> (label, help). A source returns {label value: number}, or {"": number} if there is no label.
# Several labels, and their values, are joined by commas.
_GAUGES: Mapping[str, tuple[str, str]] = {
    "kvstore_queue_depth": ("queue", "Queue length: staged and reads (frames), proposed (entries)."),
    "kvstore_queue_bytes": ("queue", "Queued bytes: log, table (unflushed state), peers."),
    "kvstore_peer_bytes": ("direction", "Bytes exchanged with other nodes."),
    "kvstore_raft_groups": ("role", "Local replicas by role. `hibernating` overlaps the other roles."),
    "kvstore_raft_apply_lag_entries": (
        "kind",
        "Committed but unapplied entries: max and sum over local replicas.",
    ),
    "kvstore_storage_reclaimable_bytes": ("", "Disk space that kvctl defrag can release."),
    "kvstore_storage_bytes": (
        "kind",
        "Sizes of the log and the state, as in state_file. A kind ends in file, used (with free pages), reclaimable "
        "(those pages) or free (address space).",
    ),
    "kvstore_disk_bytes": (
        "kind",
        "The data directory's file system: free, size, the thresholds low and floor, and the overdraft that is left.",
    ),
    "kvstore_disk_full": ("", "1 while low disk space blocks writes."),
    "kvstore_unhealthy": ("reason", "1 for each reason in the node's health record."),
    "kvstore_probation_seconds": ("", "How much longer the node must stay healthy before it gets leaders again."),
    "kvstore_disk_findings": (
        "file,repair",
        "Damaged replicas and files that are unrepaired, or were repaired in the last 3 days. Survives restarts.",
    ),
    "kvstore_diverged_directories": ("", "Directories with a diverged history that the node has set aside and keeps."),
    "kvstore_duplicate_processes": ("", "Second processes with a member's identity, seen in the last 15 minutes."),
    "kvstore_scrub_age_seconds": ("", "Time since the last full scrub pass ended, or else since the node started."),
    "kvstore_scrub_age_limit_seconds": ("", "The age above which the scrub is overdue; 0 if it is turned off."),
    "kvstore_scrub_bytes": ("", "Bytes that the scrub has read."),
    "kvstore_scrub_passes": ("", "Full scrub passes over the node's files."),
    "kvstore_storage_protected": ("", "1 once a missing record would be detected; 0 for a while after an upgrade."),
    "kvstore_log_wait_seconds": (
        "",
        "Age of the oldest unsynced log write. Above 2, the node transfers its leaderships.",
    ),
    "kvstore_output_dropped_lines": ("", "Log lines dropped because nobody read them. Workers report it too."),
    "kvstore_host_node_up": ("child", "With --processes: 1 for each node of this host that serves, or else 0."),
    "kvstore_host_restarts": ("child,reason", "With --processes: restarts on this host: hung, exited, refused."),
    "kvstore_host_restart_age_seconds": ("child,reason", "With --processes: time since the last such restart."),
    "kvstore_clock_seconds": ("", "Wall clock, as Unix time."),
    "kvstore_time_offset_seconds": (
        "direction",
        "How far the store's time is ahead of or behind the clocks, at most, in the shards that the node leads.",
    ),
    "kvstore_memory_bytes": ("kind", "Memory use: tables, records, session_answers, executed_keys, staged."),
    "kvstore_memory_budget_bytes": ("", "The node's memory budget, from --memory."),
    "kvstore_pool_bytes": ("pool,kind", "The pools from which buffers take memory: used, size, available, awaited."),
    "kvstore_pool_shed": ("pool", "Work that was refused because a pool, or its keyspace's share of it, was full."),
    "kvstore_keyspace_admitted_operations": ("keyspace", "Operations that this node admitted from clients."),
    "kvstore_keyspace_cost": ("keyspace", "Work that this node's replicas accepted. Writing one small key costs 1."),
    "kvstore_keyspace_shed_cost": ("keyspace", "Cost of the work that this node refused for overload or a rate limit."),
    "kvstore_keyspace_leases": ("keyspace", "Cluster-wide number of leases."),
    "kvstore_keyspace_sessions": ("keyspace", "Client sessions, summed over the keyspace's shards."),
    "kvstore_keyspace_pins": ("keyspace", "Pins of open snapshots and backups, summed over the keyspace's shards."),
    "kvstore_keyspace_alarms": ("keyspace", "Raised etcd alarms."),
    "kvstore_keyspace_quota_bytes": ("keyspace", "Storage quota; 0 = none."),
    "kvstore_keyspace_overdraft_used_ratio": (
        "keyspace",
        "The used part of the fullest overdraft beyond the quota. From 1 on, that kind of work is refused.",
    ),
    "kvstore_keyspace_rate_limit": ("keyspace", "Cluster-wide limit in operations per second; 0 = none."),
    "kvstore_keyspace_refused_operations": ("keyspace", "Operations refused for a rate limit, quota or suspension."),
    "kvstore_keyspace_used_bytes": ("keyspace", "Cluster-wide size of keys, values and leases, without replication."),
    "kvstore_keyspace_watches": ("keyspace", "Open watches on this node."),
    "kvstore_archive_cut_age_seconds": (
        "keyspace",
        "Time since the keyspace last equalled its newest archived cut. Meta group members only.",
    ),
    "kvstore_archive_cut_age_limit_seconds": ("keyspace", "The age above which the archive is behind."),
    "kvstore_archives_shared": ("", "Locations to which another cluster is writing too. 0 outside the meta group."),
    "kvstore_archives_replaced": (
        "",
        "Locations whose follower no longer writes to the archive that was there. 0 outside the meta group.",
    ),
    "kvstore_protection_required": ("protection", "1 if this node requires it: `authentication`, `secret` or `tls`."),
    "kvstore_site_closed": ("", "1 while this node has yet to learn that its paired site is still the active one."),
    "kvstore_site_role": ("role", "1 for the cluster's role. Only an `active` cluster serves clients."),
    "kvstore_standby_lag_seconds": (
        "keyspace",
        "Time since the active site's keyspace last equalled the standby's. Meta group members only.",
    ),
    "kvstore_standby_lag_limit_seconds": ("", "The lag above which the standby is behind. 0 on other clusters."),
    "kvstore_watches": ("", "Open watches."),
    "kvstore_prepared_transactions": ("", "Transactions and snapshots that hold locks, summed over local replicas."),
    "kvstore_commit_records": ("", "Commit records in local replicas that are not collected yet."),
    "kvstore_ttl_keys": ("", "Keys with a TTL in local replicas."),
    "kvstore_lease_timers": ("", "Live leases and pending lease cleanups in local replicas."),
    "kvstore_history_bytes": ("", "History retained by local replicas. What several of them share counts once."),
    "kvstore_members": ("state", "Cluster members: alive, suspect, dead, left."),
    "kvstore_operators": ("state", "Running and recent operators. Placement driver only."),
    "kvstore_placement_shards": (
        "kind",
        "Shards: known, under_replicated (too few live voters). Placement driver only.",
    ),
    "kvstore_shards": (
        "kind",
        "Local shards, including led, indivisible (cannot be split), frozen (being merged) and leaderless.",
    ),
    "kvstore_inconsistent_shards": ("", "Local shards with an unresolved consistency check failure."),
    "kvstore_key_group_bytes": (
        "kind",
        "largest: the largest oversized key group led here, or 0. reported_from: the threshold.",
    ),
    "kvstore_gossip_members": ("state", "Nodes known to gossip, including this one."),
    "kvstore_gossip_health": ("kind", "Local health score. 0 is healthy; higher values slow probing."),
    "kvstore_gossip_packets": ("direction", "Gossip datagrams sent and received."),
    "kvstore_gossip_bytes": ("direction", "Gossip payload bytes sent and received."),
    "kvstore_gossip_hints": ("kind", "Leader hints, by status."),
    "kvstore_gossip_refused": ("reason", "Gossip datagrams and records dropped."),
    "kvstore_gossip_send_errors": ("error", "Failed gossip sends, by OS error."),
    "kvstore_gossip_events": ("kind", "Gossip events, such as probes, suspicions and refutations."),
    "kvstore_http_connections": ("kind", "Connections: open (all), stream (client streams)."),
    "kvstore_etcd_large_deletes": ("", "Local replicas with a large delete in progress. Requests for its keys wait."),
    "kvstore_etcd_open": ("kind", "HTTP/2 connections and streams of the etcd API."),
    "kvstore_etcd_buffer_bytes": ("", "Memory charged to the HTTP/2 connections of the etcd API."),
    "kvstore_tls_expiry_seconds": ("kind", "Time until the node's certificate or its CA expires; +Inf without TLS."),
    "kvstore_tls_plaintext_connections": ("", "Open incoming connections in plaintext although this node has TLS."),
    "kvstore_http_connections_limit": (
        "",
        "Maximum client connections, given the memory budget and the open-file limit.",
    ),
}

_CUMULATIVE = frozenset(  # read from a source like gauges, but exported as counters
    {
        "kvstore_gossip_bytes",
        "kvstore_gossip_events",
        "kvstore_gossip_packets",
        "kvstore_gossip_refused",
        "kvstore_gossip_send_errors",
        "kvstore_host_restarts",
        "kvstore_keyspace_admitted_operations",
        "kvstore_keyspace_cost",
        "kvstore_keyspace_refused_operations",
        "kvstore_keyspace_shed_cost",
        "kvstore_output_dropped_lines",
        "kvstore_peer_bytes",
        "kvstore_pool_shed",
        "kvstore_scrub_bytes",
        "kvstore_scrub_passes",
    }
)

GaugeSource = Callable[[], Mapping[str, float]]


class Metrics:
    """One node's metrics. `_COUNTERS` and `_HISTOGRAMS` describe the attributes."""

    def __init__(self, *, node: str, process: bool = True) -> None:
        self.node = node
        self.proposals = 0
        self.proposals_dropped = 0
        self.proposals_expired = 0
        self.commits = 0
        self.applies = 0
        self.reads_linearizable = 0
        self.reads_stale = 0
        self.leader_changes = 0
        self.leaderships = 0
        self.elections = 0
        self.raft_messages_sent = 0
        self.raft_messages_received = 0
        self.raft_messages_dropped = 0
        self.snapshots_sent = 0
        self.snapshots_installed = 0
        self.splits = 0
        self.merges = 0
        self.sessions_expired = 0
        self.idempotency_refusals = 0
        self.result_trims = 0
        self.keys_expired = 0
        self.lock_waits = 0
        self.lock_refusals = 0
        self.read_snapshot_retries = 0
        self.read_snapshots = 0
        self.scan_lock_rounds = 0
        self.leases_expired = 0
        self.txn_aborts = self.txn_commits = self.txn_resolved = 0
        self.watch_events = 0
        self.watch_catchups = 0
        self.clock_jumps = 0
        self.consistency_checks = 0
        self.consistency_checks_incomplete = 0
        self.consistency_mismatches = 0
        self.consistency_rebuilds = 0
        self.damaged_records = self.automatic_defrags = 0
        self.slow_requests = 0
        self.stream_operations = 0
        self.stream_bytes_received = 0
        self.stream_bytes_sent = 0
        self.stream_forwarded = 0
        self.stream_malformed = 0
        self.connections_refused = 0
        self.connections_cut = 0
        self._init_etcd()
        self.auth_failures = 0
        self.auth_denials = 0
        self.auth_anonymous = 0
        self.audit_dropped = self.audit_diverted = 0
        self.tls_handshakes_failed = 0
        self.tls_plaintext_opened = 0
        self._init_histograms()

        # (frame type, code name or "OK") -> count
        self.stream_requests: dict[tuple[str, str], int] = {}
        # (method, route, status, code name or "OK") -> count
        self.http_requests: dict[tuple[str, str, int, str], int] = {}
        self.http_seconds: dict[str, Histogram] = {}  # by route
        # By the number of a keyspace that exists, in the units of `traits.cost`
        self.keyspace_cost: defaultdict[int, int] = defaultdict(int)  # work that this node's replicas accepted
        self.keyspace_shed: defaultdict[int, int] = defaultdict(int)  # work that it refused for lack of capacity

        self._sources: dict[str, list[GaugeSource]] = {name: [] for name in _GAUGES}
        self.registry = CollectorRegistry(auto_describe=False)
        self.registry.register(_NodeCollector(self))
        if process:
            ProcessCollector(registry=self.registry)

    def _init_histograms(self) -> None:
        self.commit_seconds = Histogram()
        self.fsync_seconds = DiskHistogram()
        self.flush_seconds = DiskHistogram()
        self.apply_seconds = Histogram()
        self.loop_stall_seconds = Histogram()
        self.gc_seconds = Histogram()
        self.log_batch_entries = Histogram(SIZE_BOUNDS)
        self.entry_commands = Histogram(SIZE_BOUNDS)
        self.keyspace_seconds: Callable[[], Mapping[str, Histogram]] = dict  # by name

    def _init_etcd(self) -> None:
        self.etcd_connections_dropped = 0
        self.etcd_snapshot_bytes = 0
        self.etcd_requests: dict[tuple[str, str], int] = {}  # by method and status
        self.etcd_seconds: dict[str, Histogram] = {}  # by method

    def add_gauge(self, name: str, source: GaugeSource) -> None:
        """Register a callback that each scrape calls. It runs on the event loop and must be fast."""
        assert name in _GAUGES, f"{name} is not a gauge of base/metrics.py"
        self._sources[name].append(source)

    def count_stream(self, kind: str, code: str) -> None:
        key = (kind, code)
        self.stream_requests[key] = self.stream_requests.get(key, 0) + 1

    def count_http(self, *, method: str, route: str, status: int, code: str, seconds: float | None) -> None:
        """`seconds` is None if there is no meaningful latency, as for streams and malformed requests."""
        key = (method, route, status, code)
        self.http_requests[key] = self.http_requests.get(key, 0) + 1
        if seconds is None:
            return
        histogram = self.http_seconds.get(route)
        if histogram is None:
            histogram = self.http_seconds[route] = Histogram()
        histogram.observe(seconds)

    def count_etcd(self, method: str, code: str, seconds: float | None) -> None:
        key = (method, code)
        self.etcd_requests[key] = self.etcd_requests.get(key, 0) + 1
        if seconds is not None:
            if method not in self.etcd_seconds:
                self.etcd_seconds[method] = Histogram()
            self.etcd_seconds[method].observe(seconds)

    def gauge(self, name: str) -> dict[str, float]:
        """The gauge's current values, summed by label over its sources."""
        values: dict[str, float] = {}
        for source in self._sources[name]:
            for label, value in source().items():
                values[label] = values.get(label, 0) + value
        return values


class _NodeCollector(Collector):
    """Converts `Metrics` to Prometheus metric families on each scrape."""

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics

    def describe(self) -> Iterable[Metric]:
        return ()

    def collect(self) -> Iterator[Metric]:
        metrics = self._metrics
        build = GaugeMetricFamily("kvstore_build_info", "Always 1.", labels=("version", "node"))
        build.add_metric((__version__, metrics.node), 1)
        yield build
        for attribute, name, text in _COUNTERS:
            yield CounterMetricFamily(name, text, value=getattr(metrics, attribute))
        for attribute, name, text in _HISTOGRAMS:
            histogram: Histogram = getattr(metrics, attribute)
            yield HistogramMetricFamily(name, text, buckets=histogram.cumulative(), sum_value=histogram.sum)
        for name, (label, text) in _GAUGES.items():
            family = CounterMetricFamily if name in _CUMULATIVE else GaugeMetricFamily
            labels = label.split(",") if label else []
            values = family(name, text, labels=labels)
            for value, number in sorted(metrics.gauge(name).items()):
                values.add_metric(value.rsplit(",", len(labels) - 1) if labels else (), number)
            yield values
        yield from self._requests()
        yield from self._etcd_requests()
        seconds = HistogramMetricFamily(
            "kvstore_keyspace_request_seconds",
            "Latency of the requests that this node admitted from clients. Sampled.",
            labels=("keyspace",),
        )
        for name, histogram in sorted(metrics.keyspace_seconds().items()):
            seconds.add_metric((name,), buckets=histogram.cumulative(), sum_value=histogram.sum)
        yield seconds

    def _etcd_requests(self) -> Iterator[Metric]:
        calls = CounterMetricFamily("kvstore_etcd_requests", "etcd RPCs completed.", labels=("method", "code"))
        for labels, count in sorted(self._metrics.etcd_requests.items()):
            calls.add_metric(labels, count)
        yield calls
        seconds = HistogramMetricFamily(
            "kvstore_etcd_request_seconds", "Latency of unary etcd RPCs.", labels=("method",)
        )
        for method, histogram in sorted(self._metrics.etcd_seconds.items()):
            seconds.add_metric((method,), buckets=histogram.cumulative(), sum_value=histogram.sum)
        yield seconds

    def _requests(self) -> Iterator[Metric]:
        metrics = self._metrics
        stream = CounterMetricFamily(
            "kvstore_stream_requests",
            "Stream frames answered. An OK frame may contain failed operations.",
            labels=("type", "code"),
        )
        for (kind, code), count in sorted(metrics.stream_requests.items()):
            stream.add_metric((kind, code), count)
        yield stream
        http = CounterMetricFamily(
            "kvstore_http_requests",
            "HTTP requests completed.",
            labels=("method", "route", "status", "code"),
        )
        for (method, route, status, code), count in sorted(metrics.http_requests.items()):
            http.add_metric((method, route, str(status), code), count)
        yield http
        seconds = HistogramMetricFamily(
            "kvstore_http_request_seconds",
            "Latency from request headers to response.",
            labels=("route",),
        )
        for route, histogram in sorted(metrics.http_seconds.items()):
            seconds.add_metric((route,), buckets=histogram.cumulative(), sum_value=histogram.sum)
        yield seconds

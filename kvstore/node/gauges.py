"""What a scrape asks a node for: gauges over its groups, queues, stores, connections and clock.

Invariant: a scrape costs a few passes over the replicas here, about a millisecond for a thousand, and no I/O but one
           look at the file system.
Called by: kvstore/node/node.py.   Names and meanings: base/metrics.py.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Protocol

from kvstore.base.metrics import Metrics
from kvstore.host.driver import HostDriver
from kvstore.storage.log.store import EnvLogStore
from kvstore.storage.state.store import EnvStateStore
from kvstore.transport.connection import LinkStats
from raft import NO_REPLICA


class Stores(Protocol):
    log: EnvLogStore
    state: EnvStateStore

    @property
    def space(self) -> Callable[[], tuple[int, int]]:
        """(free, total) bytes of the disk."""


class Links(Protocol):
    def stats(self) -> Mapping[str, LinkStats]: ...
    def queued_bytes(self, node: str) -> int: ...


def add_gauges(metrics: Metrics, host: HostDriver, links: Links, stores: Stores) -> None:
    _of_groups(metrics, host)
    _of_queues(metrics, host, links, stores)
    _of_stores(metrics, host, stores)
    environment = host.environment
    metrics.add_gauge("kvstore_clock_seconds", lambda: {"": environment.clock.wall_ms() / 1_000})
    metrics.add_gauge("kvstore_disk_full", lambda: {"": environment.disk_full})
    metrics.add_gauge(
        "kvstore_peer_bytes",
        lambda: {
            "sent": sum(stats.bytes_sent for stats in links.stats().values()),
            "received": sum(stats.bytes_received for stats in links.stats().values()),
        },
    )


def _of_groups(metrics: Metrics, host: HostDriver) -> None:
    replicas = host.core.replicas

    def apply_lag() -> dict[str, float]:
        lags = [one.raw.commit - one.state.applied_index for one in replicas.values() if one.state]
        return {"max": max(lags, default=0), "sum": sum(lags)}

    metrics.add_gauge("kvstore_raft_groups", host.core.role_counts)
    metrics.add_gauge("kvstore_raft_apply_lag_entries", apply_lag)
    metrics.add_gauge(
        "kvstore_shards",
        lambda: {
            "here": len(replicas),
            "led": sum(one.is_leader for one in replicas.values()),
            "indivisible": sum(one.is_leader and one.splits.is_indivisible for one in replicas.values()),
            "frozen": len(host.core.frozen),
            "leaderless": sum(one.raw.leader_id == NO_REPLICA for one in replicas.values()),
        },
    )


def _of_queues(metrics: Metrics, host: HostDriver, links: Links, stores: Stores) -> None:
    replicas = host.core.replicas
    metrics.add_gauge(
        "kvstore_queue_depth",
        lambda: {
            "staged": sum(len(one.proposals.staged) for one in replicas.values()),
            "proposed": sum(len(one.proposals.proposed) for one in replicas.values()),
            "reads": sum(len(one.reads.waiting) for one in replicas.values()),
        },
    )
    metrics.add_gauge(
        "kvstore_queue_bytes",
        lambda: {
            "log": stores.log.queued_bytes,
            "table": stores.state.table_bytes,
            "peers": sum(links.queued_bytes(node) for node in links.stats()),
        },
    )


def _of_stores(metrics: Metrics, host: HostDriver, stores: Stores) -> None:
    replicas = host.core.replicas
    metrics.add_gauge("kvstore_log_wait_seconds", lambda: {"": stores.log.wait_seconds})
    metrics.add_gauge(
        "kvstore_memory_bytes",
        lambda: {
            "tables": stores.state.table_bytes,
            "records": stores.state.cached_bytes,
            "session_answers": sum(one.state.answer_bytes for one in replicas.values() if one.state),
            "staged": sum(one.proposals.staged_bytes for one in replicas.values()),
        },
    )
    metrics.add_gauge(
        "kvstore_storage_bytes",
        lambda: (
            {f"log_{kind.removesuffix('_bytes')}": size for kind, size in stores.log.sizes().items()}
            | {f"state_{kind.removesuffix('_bytes')}": size for kind, size in stores.state.sizes().items()}
        ),
    )
    metrics.add_gauge(
        "kvstore_storage_reclaimable_bytes",
        lambda: {"": sum(store.sizes()["reclaimable_bytes"] for store in (stores.log, stores.state))},
    )
    metrics.add_gauge("kvstore_disk_bytes", lambda: dict(zip(("free", "size"), stores.space(), strict=True)))

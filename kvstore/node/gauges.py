"""Gauges that belong to no single component."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Protocol

from kvstore.base.clock import Clock
from kvstore.server.metrics import Metrics
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.resources.memory import Memory
from kvstore.server.transport.connection import LinkStats
from kvstore.storage.log.store import EnvLogStore
from kvstore.storage.state.store import EnvStateStore

if TYPE_CHECKING:
    from kvstore.server.transport.tls import NodeTls


class Links(Protocol):
    def stats(self) -> Mapping[str, LinkStats]: ...
    def queued_bytes(self, node: str) -> int: ...


def add_byte_gauges(
    metrics: Metrics, multiraft: MultiRaft, links: Links, log: EnvLogStore, state: EnvStateStore
) -> None:
    replicas = multiraft.core.replicas
    _add_pool_gauges(metrics, multiraft.environment.memory)
    metrics.add_gauge(
        "kvstore_queue_bytes",
        lambda: {
            "log": log.queued_bytes,
            "table": state.table_bytes,
            "peers": sum(links.queued_bytes(node) for node in links.stats()),
        },
    )
    metrics.add_gauge(
        "kvstore_memory_bytes",
        lambda: {
            "tables": state.table_bytes,
            "records": state.cached_bytes,
            "session_answers": sum(one.state.sessions.results_bytes for one in replicas.values() if one.state),
            "executed_keys": sum(one.state.sessions.executed.size for one in replicas.values() if one.state),
            "staged": sum(one.proposals.staged_bytes for one in replicas.values()),
        },
    )
    metrics.add_gauge(
        "kvstore_peer_bytes",
        lambda: {
            "sent": sum(stats.bytes_sent for stats in links.stats().values()),
            "received": sum(stats.bytes_received for stats in links.stats().values()),
        },
    )


def _add_pool_gauges(metrics: Metrics, memory: Memory) -> None:
    pools = memory.pools.items()
    metrics.add_gauge("kvstore_memory_budget_bytes", lambda: {"": memory.budget})
    metrics.add_gauge("kvstore_pool_bytes", lambda: {f"{name},used": pool.used for name, pool in pools})
    metrics.add_gauge("kvstore_pool_bytes", lambda: {f"{name},size": pool.total for name, pool in pools})
    metrics.add_gauge("kvstore_pool_bytes", lambda: {f"{name},available": pool.available for name, pool in pools})
    metrics.add_gauge("kvstore_pool_bytes", lambda: {"responses,awaited": memory.reads.awaited_bytes})
    metrics.add_gauge("kvstore_pool_shed", lambda: {name: pool.shed for name, pool in pools})


def add_tls_gauge(metrics: Metrics, tls: NodeTls | None, clock: Clock) -> None:
    def seconds_left() -> dict[str, float]:
        expiry = {"node": float("inf")} if tls is None else tls.contexts.expiry
        return {kind: at - clock.wall_ms() / 1_000 for kind, at in expiry.items()}

    metrics.add_gauge("kvstore_tls_expiry_seconds", seconds_left)

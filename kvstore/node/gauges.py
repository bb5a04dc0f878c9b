"""Gauges of bytes held or moved, whose labels span several components."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from kvstore.base.metrics import Metrics
from kvstore.host.driver import HostDriver
from kvstore.storage.log.store import EnvLogStore
from kvstore.storage.state.store import EnvStateStore
from kvstore.transport.connection import LinkStats


class Links(Protocol):
    def stats(self) -> Mapping[str, LinkStats]: ...
    def queued_bytes(self, node: str) -> int: ...


def add_byte_gauges(metrics: Metrics, host: HostDriver, links: Links, log: EnvLogStore, state: EnvStateStore) -> None:
    replicas = host.core.replicas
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
            "session_answers": sum(one.state.answer_bytes for one in replicas.values() if one.state),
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

"""Gauges over the log store, the state store and their file system."""

from collections.abc import Callable

from kvstore.server.metrics import Metrics
from kvstore.storage.disk_space import DiskSpace
from kvstore.storage.log.store import EnvLogStore
from kvstore.storage.state.store import EnvStateStore


def add_storage_gauges(
    metrics: Metrics, log: EnvLogStore, state: EnvStateStore, space: Callable[[], DiskSpace]
) -> None:
    metrics.add_gauge("kvstore_log_wait_seconds", lambda: {"": log.wait_seconds})
    metrics.add_gauge(
        "kvstore_storage_bytes",
        lambda: (
            {f"log_{kind.removesuffix('_bytes')}": size for kind, size in log.sizes().items()}
            | {f"state_{kind.removesuffix('_bytes')}": size for kind, size in state.sizes().items()}
        ),
    )
    metrics.add_gauge(
        "kvstore_storage_reclaimable_bytes",
        lambda: {"": sum(store.sizes()["reclaimable_bytes"] for store in (log, state))},
    )
    metrics.add_gauge("kvstore_disk_bytes", lambda: _by_kind(space()))


def _by_kind(space: DiskSpace) -> dict[str, float]:
    return {
        "free": space.free_bytes,
        "size": space.size_bytes,
        "floor": space.floor_bytes,
        "low": space.low_bytes,
        "overdraft": space.overdraft_bytes,
    }

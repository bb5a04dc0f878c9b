"""What a worker serves, and how. It is the same for all its tenants, except for the metrics."""

from collections.abc import Mapping
from dataclasses import dataclass

from kvstore.runs.records import Limit, WorkerInfo
from kvstore.workflows import origins
from kvstore.workflows.definitions import Catalog
from kvstore.workflows.dispatching.cron import Cron
from kvstore.workflows.dispatching.queues import Queue
from kvstore.workflows.metrics import WorkerMetrics
from kvstore.workflows.values.payload import Payloads


@dataclass(frozen=True)
class Settings:
    catalog: Catalog
    queues: Mapping[bytes, Queue]
    crons: list[Cron]
    concurrency: int
    lease_ttl: float
    metrics: WorkerMetrics
    payloads: Payloads

    @property
    def origins(self) -> dict[str, tuple[str, ...]]:
        newest = (versions[max(versions)] for versions in self.catalog.values())
        return {one.name: classes for one in newest if (classes := origins.classes(one.origin))}

    def registration(self, started_at: int, *, draining: bool = False) -> WorkerInfo:
        """A worker that drains claims no more runs, but its crons still tick."""
        names = [] if draining else list(self.catalog)
        limits: dict[str, dict[int, Limit]] = {}
        for name in names:
            for version, workflow in self.catalog[name].items():
                if workflow.flow is not None:
                    limits.setdefault(name, {})[version] = workflow.flow.limit
        crons = [cron.name for cron in self.crons]
        return WorkerInfo(names, started_at, self.concurrency, limits, self.origins, True, crons)

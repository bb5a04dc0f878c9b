"""A worker's Prometheus metrics. Labels are names of keyspaces or from the code, never run ids.

Every series has the label `keyspace`. For a worker of several, that is its names and patterns, except in the few series
that each tenant gets on first use. Labelling all would multiply hundreds of series by hundreds of tenants.
"""

import copy
import enum
from collections.abc import Callable, Iterable, Iterator

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, Metric
from prometheus_client.registry import Collector

from kvstore.recipes.consumer_metrics import SECONDS
from kvstore.runs.census import Census

STEP_SERIES_MAX = 1_000
STEP_OUTCOMES = ("completed", "retried", "failed")


class Result(enum.StrEnum):
    """How an execution ended."""

    COMPLETED = enum.auto()
    FAILED = enum.auto()
    CANCELLED = enum.auto()
    CONTINUED = enum.auto()
    PAUSED = enum.auto()
    WAITING = enum.auto()
    RELEASED = enum.auto()
    LOST = enum.auto()


class WorkerMetrics:
    """Counters exist at zero where their labels are known, since `increase` cannot see a series' first value."""

    def __init__(self, workflows: Iterable[str] = (), keyspace: str = "default") -> None:
        self.registry = _Registry()
        self._keyspace = keyspace
        self._common = registry = CollectorRegistry()
        self._tenants: dict[str, WorkerMetrics] = {}
        self._is_tenant = False
        self._make_own()

        def counter(name: str, meaning: str, *labels: str) -> Counter:
            return Counter(f"kvstore_worker_{name}", meaning, labels, registry=registry)

        def gauge(name: str, meaning: str, *labels: str) -> Gauge:
            return Gauge(f"kvstore_worker_{name}", meaning, labels, registry=registry)

        def histogram(name: str, meaning: str) -> Histogram:
            return Histogram(f"kvstore_worker_{name}", meaning, buckets=SECONDS, registry=registry)

        self.slots = gauge("slots", "Runs that the worker may execute at once; 0 while it is not registered.")
        self.running = gauge("running", "Runs that the worker is executing.")
        self.steps = counter("steps", "Step attempts that ended as completed, retried or failed.", "step", "outcome")
        self.step_seconds = histogram("step_seconds", "Duration of a step attempt.")
        self.eager_starts = counter("eager_starts", "Runs that began in the worker that started them, without a claim.")
        self.limit_arrivals = counter("limit_arrivals", "Runs queued for a concurrency or rate limit.", "workflow")
        self.limit_wait = histogram("limit_wait_seconds", "Time from when a run was due until its limits let it pass.")
        self.conflicts = counter("claim_conflicts", "Claims that failed because the run had been claimed or changed.")
        self.recovered = counter("recovered_runs", "Runs taken from dead workers.")
        self.expired = counter("expired_runs", "Finished runs deleted after their retention period.")
        self.cron_runs = counter("cron_runs", "Runs started by cron schedules.")
        self.cron_skipped = counter("cron_skipped", "Ticks skipped because the schedule's last run was unfinished.")
        self.cron_delay = histogram("cron_delay_seconds", "Time from a schedule's tick until its run was created.")
        self.leases_lost = counter("leases_lost", "Times the worker lost its lease and abandoned its runs.")
        self.stuck_runs = counter("stuck_runs", "Times a run's code or async step blocked the event loop.", "workflow")
        self.abandoned_threads = gauge("abandoned_threads", "Threads still inside a step whose attempt has ended.")
        self.waiting_steps = gauge("steps_waiting_for_thread", "Plain steps that wait for a thread.")
        self.waiting_for_room = gauge("steps_waiting_for_room", "Steps that wait for room on a full disk or quota.")
        not_stopped = gauge(
            "steps_not_stopped", "Steps still awaited 10s or 5m after they were asked to stop.", "after"
        )
        self.slow_to_stop, self.overdue_to_stop = not_stopped.labels("10s"), not_stopped.labels("5m")
        self.errors = counter("errors", "Failures of the worker's own operations, such as claims and watches.")
        self.registry.register(_Labelled(self.collect))
        self._known_steps: set[str] = set()
        for name in workflows:
            self.stuck_runs.labels(name)
            self.limit_arrivals.labels(name)
            for outcome in Result:
                self.executions.labels(name, outcome)

    def _make_own(self) -> None:
        """The metrics that each tenant has separately."""
        self._own = registry = CollectorRegistry()

        def gauge(name: str, meaning: str, label: str) -> Gauge:
            return Gauge(f"kvstore_worker_{name}", meaning, [label], registry=registry)

        self.executions = Counter(
            "kvstore_worker_executions",
            "Executions that ended as completed, failed, cancelled, continued, paused, waiting, released or lost.",
            ["workflow", "outcome"],
            registry=registry,
        )
        self.claim_delay = Histogram(
            "kvstore_worker_claim_delay_seconds",
            "Time from when a run was due until it was claimed.",
            buckets=SECONDS,
            registry=registry,
        )
        self._paused = gauge("paused_runs", "Paused runs. Use max, not sum.", "workflow")
        self._at_gates = gauge("runs_at_limit", "Runs that wait for their workflow's limits; likewise.", "workflow")
        self._at_steps = gauge("runs_at_step_limit", "Runs that wait for a step's limits; likewise.", "step")
        self.on_scrape: Callable[[], object] = lambda: None  # any thread calls it

    def add_tenant(self, keyspace: str) -> WorkerMetrics:
        self._tenants[keyspace] = tenant = copy.copy(self)
        tenant._keyspace, tenant._is_tenant = keyspace, True
        tenant._make_own()
        return tenant

    def remove_tenant(self, keyspace: str) -> None:
        del self._tenants[keyspace]

    def of(self, keyspace: str) -> WorkerMetrics:
        return self._tenants.get(keyspace, self)

    def collect(self) -> Iterable[Metric]:
        families: dict[str, Metric] = {}
        sources = [(self, self._common), (self, self._own), *((one, one._own) for one in list(self._tenants.values()))]
        for owner, registry in sources:
            owner.on_scrape()
            for family in registry.collect():
                samples, family.samples = family.samples, []
                merged = families.setdefault(family.name, family)
                if not owner._is_tenant or any(one.value for one in samples if not one.name.endswith("_created")):
                    label = {"keyspace": owner._keyspace}
                    merged.samples += [one._replace(labels=label | one.labels) for one in samples]
        return families.values()

    def record_step(self, name: str, outcome: str, seconds: float) -> None:
        if name not in self._known_steps:
            self._known_steps.add(name)
            for one in STEP_OUTCOMES:
                self.steps.labels(name, one)
        self.steps.labels(name, outcome).inc()
        self.step_seconds.observe(seconds)

    def show_census(self, census: Census | None, workflows: Iterable[str] = ()) -> None:
        for gauge in (self._paused, self._at_gates, self._at_steps):
            gauge.clear()
        if census is None:
            return
        for name in workflows:
            self._at_gates.labels(name).set(census.at_gates[name])
            if census.paused is not None:
                self._paused.labels(name).set(census.paused[name])
        for name, count in census.at_steps.most_common(STEP_SERIES_MAX):
            self._at_steps.labels(name).set(count)


class _Labelled(Collector):
    def __init__(self, collect: Callable[[], Iterable[Metric]]) -> None:
        self._collect = collect

    def collect(self) -> Iterable[Metric]:
        return self._collect()


class _Registry(CollectorRegistry):
    def describe(self) -> Iterator[Metric]:
        """Claims no names in another registry, so that one can hold the workers of several keyspaces."""
        return iter(())

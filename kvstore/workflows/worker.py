"""The worker, which executes the runs of one keyspace or of many."""

import asyncio
import math
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack
from functools import cached_property
from typing import Any

from prometheus_client import CollectorRegistry

from kvstore.client import Client, KeyspaceSelection, SyncClient, TxnDone
from kvstore.recipes.bridge import Resource, bridged
from kvstore.runs.records import Run
from kvstore.workflows import hooks
from kvstore.workflows.check import CheckReport, RunProblem, check_runs
from kvstore.workflows.client import Workflows
from kvstore.workflows.definitions import Catalog, Workflow
from kvstore.workflows.dispatching.cron import Cron
from kvstore.workflows.dispatching.membership import Membership, worker_slots
from kvstore.workflows.dispatching.queues import served_queues
from kvstore.workflows.dispatching.settings import Settings
from kvstore.workflows.engine import step_clients
from kvstore.workflows.metrics import WorkerMetrics
from kvstore.workflows.outcomes import Ending
from kvstore.workflows.supervision.supervisor import Supervisor
from kvstore.workflows.tenants.roster import Roster
from kvstore.workflows.tenants.tenant import OnlyTenant, refuse_namesakes
from kvstore.workflows.values.checks import Checks, checked_option
from kvstore.workflows.values.hints import Converter
from kvstore.workflows.values.payload import Codec, Payloads

CONCURRENCY = 100
CONCURRENCY_MAX = 10_000
LEASE_SECONDS = 10.0
SHUTDOWN_SECONDS = 20.0


class Worker[C: Client | SyncClient](Resource[C]):
    """Executes runs of `workflows` in the background, inside `async with` (Client) or `with` (SyncClient).

    At most `concurrency` runs execute at once; those that only wait do not count. If the worker dies, others take over
    its runs after `lease_ttl` seconds. Leaving the block gives the steps in progress `shutdown_timeout` seconds to
    finish, and releases the runs. A cancellation during that time ends the wait.

    `around_step(context)` and `lifespan(worker)` return context managers, plain or async, that surround each attempt
    of a step and the worker's life. With `debug`, code may block for any time without losing its run.
    `strict` is the default for that option of its workflows.

    `keyspaces` is a name, a pattern such as "tenant-*", or a list of them. The worker then serves those instead of the
    client's own keyspace, including any that are created later. `concurrency` holds for all of them together.
    """

    def __init__(
        self,
        kv: C,
        workflows: Iterable[Workflow[..., Any]],
        *,
        keyspaces: str | Iterable[str] | None = None,
        concurrency: int = CONCURRENCY,
        lease_ttl: float = LEASE_SECONDS,
        shutdown_timeout: float = SHUTDOWN_SECONDS,
        converter: Converter | None = None,
        codec: Codec | None = None,
        around_step: hooks.Hook | None = None,
        lifespan: hooks.Hook | None = None,
        debug: bool = False,
        strict: bool | None = None,
    ) -> None:
        super().__init__(kv)
        if type(concurrency) is not int or not 1 <= concurrency <= CONCURRENCY_MAX:
            raise ValueError(f"concurrency must be an integer from 1 to {CONCURRENCY_MAX}, not {concurrency!r}")
        if not 0 < lease_ttl < math.inf:
            raise ValueError(f"lease_ttl must be a positive number of seconds, not {lease_ttl!r}")
        if not 0 <= shutdown_timeout < math.inf:
            raise ValueError(f"shutdown_timeout must be finite and at least 0 seconds, not {shutdown_timeout!r}")
        catalog = _catalog(workflows)
        self._keyspaces = None if keyspaces is None else KeyspaceSelection(keyspaces)
        metrics = WorkerMetrics(catalog, kv.keyspace if self._keyspaces is None else str(self._keyspaces))
        served = {(one.name, one.version): one.origin for versions in catalog.values() for one in versions.values()}
        payloads = Payloads.of(converter, codec, Checks(checked_option(strict), served))
        for versions in catalog.values():
            for workflow in versions.values():
                workflow.signature.check_workflow(payloads)
        newest = (versions[max(versions)] for versions in catalog.values())
        crons = [Cron(workflow, metrics) for workflow in newest if workflow.cron is not None]
        self._settings = Settings(catalog, served_queues(catalog), crons, concurrency, lease_ttl, metrics, payloads)
        self._shutdown_timeout = shutdown_timeout
        self._around_step = hooks.checked(around_step, "around_step")
        self._lifespan = hooks.checked(lifespan, "lifespan")
        self._debug = debug
        self._tenants: OnlyTenant | Roster | None = None
        self._supervisor: Supervisor | None = None
        self._cleanup: AsyncExitStack | None = None

    @property
    def id(self) -> str | None:
        """The id under which the worker is registered, if it is. None with `keyspaces`, where each has its own."""
        membership = self._tenants.membership if isinstance(self._tenants, OnlyTenant) else None
        return membership.id if membership else None

    @property
    def metrics(self) -> CollectorRegistry:
        """The worker's Prometheus metrics."""
        return self._settings.metrics.registry

    @property
    def exhausted(self) -> bool:
        """Whether the threads of steps that never returned have used up the process, which should be restarted."""
        return self._supervisor is not None and self._supervisor.exhausted

    @cached_property
    def runs(self) -> Workflows[C]:
        """A `Workflows` whose `start` executes the run in this worker, if it serves the workflow and has room."""
        if self._keyspaces is not None and self._kv.keyspace not in self._keyspaces:
            raise ValueError(
                f"this worker does not serve its client's keyspace {self._kv.keyspace!r}: "
                "use Workflows(kv.in_keyspace(name))"
            )
        return EagerWorkflows(self._kv, self._settings.payloads, self._own_membership)

    @bridged
    async def check(self, kv: Client, on_problem: Callable[[RunProblem], object] | None = None) -> CheckReport:
        """Replay the unfinished runs against these workflows, and report those that would pause or newly fail.

        Call it without starting the worker. It runs no step and needs only a read grant. With `keyspaces`, it checks
        each of them, and raises NotFound if a name or pattern selects none.
        """
        return await check_runs(kv, self._settings, self._keyspaces, on_problem)

    async def _open(self, kv: Client) -> None:
        if self._cleanup is not None:
            raise RuntimeError("this Worker is already running")
        if kv.read_mode != "linearizable":
            raise ValueError("a worker needs a client with linearizable reads: stale ones could miss runs")
        self._cleanup = cleanup = AsyncExitStack()
        cleanup.enter_context(step_clients.serving(kv, self._kv))
        settings = self._settings
        try:
            if self._keyspaces is None:
                await refuse_namesakes(kv, settings)
            if self._lifespan is not None:
                await cleanup.enter_async_context(hooks.entered_in_task(self._lifespan(self)))
            self._supervisor = supervisor = Supervisor(
                settings.concurrency,
                settings.lease_ttl,
                settings.metrics,
                debug=self._debug,
                shared=self._keyspaces is not None,
                around_step=self._around_step,
            )
            cleanup.callback(supervisor.close)
            cleanup.push_async_callback(supervisor.cleaned_up)
            supervisor.start()
            supervisor.keep_leases(kv)
            slots = worker_slots(supervisor, settings.concurrency)
            if self._keyspaces is None:
                await (tenant := OnlyTenant(kv, settings, supervisor, slots)).open()
                self._tenants = tenant
            else:
                await (roster := Roster(kv, settings, supervisor, slots)).open(self._keyspaces)
                self._tenants = roster
        except BaseException:
            await self._close(kv)
            raise
        cleanup.push_async_callback(self._leave)

    async def _close(self, kv: Client) -> None:
        cleanup, self._cleanup = self._cleanup, None
        if cleanup is not None:
            await cleanup.aclose()

    async def _leave(self) -> None:
        tenants, self._tenants = self._tenants, None
        assert tenants is not None
        try:
            await tenants.close(self._shutdown_timeout)
        finally:
            self._settings.metrics.slots.set(0)
            self._settings.metrics.show_census(None)

    def _own_membership(self) -> Membership | None:
        return None if self._tenants is None else self._tenants.membership


def _catalog(workflows: Iterable[Workflow[..., Any]]) -> Catalog:
    catalog: dict[str, dict[int, Workflow[..., Any]]] = {}
    if isinstance(workflows, str) or not isinstance(workflows, Iterable):
        raise TypeError("workflows must be a list of @workflow functions")
    for workflow in workflows:
        if not isinstance(workflow, Workflow):
            raise TypeError(f"{workflow!r} is not a workflow: decorate it with @workflow")
        if workflow.receiver is not None:
            raise TypeError(f"{workflow!r} is a method: take it from an instance, not from its class")
        if catalog.setdefault(workflow.name, {}).setdefault(workflow.version, workflow) != workflow:
            raise ValueError(f"two workflows have the name {workflow.name!r} and version {workflow.version}")
    if not catalog:
        raise ValueError("a worker needs at least one workflow")
    return catalog


class EagerWorkflows[C: Client | SyncClient](Workflows[C]):
    """Eager start: a worker creates a run as its owner, and passes the result to callers in its own process.

    This saves the claim, and the reads and the watch of `result`. What the worker cannot do takes the ordinary path.
    """

    def __init__(self, kv: C, payloads: Payloads, membership: Callable[[], Membership | None]) -> None:
        super().__init__(kv, converter=payloads.converter, codec=payloads.codec)
        self._payloads = payloads  # with the worker's `strict`
        self._membership = membership

    async def _create(self, kv: Client, run: Run, arguments: bytes) -> TxnDone:
        membership = self._local()
        created = membership.start(run, arguments) if membership and run.due_at == run.created_at else None
        return await (super()._create(kv, run, arguments) if created is None else created)

    def _local_ending(self, run_id: str) -> asyncio.Future[Ending | None] | None:
        membership = self._local()
        return membership.ending(run_id) if membership else None

    def _local(self) -> Membership | None:
        """None on another loop, such as that of workflow code, so that the client refuses the call."""
        membership = self._membership()
        return membership if membership and membership.loop is asyncio.get_running_loop() else None

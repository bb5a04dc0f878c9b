"""Claims due runs and new ones, and executes them.

Invariant: a claim is in `_claims` from before it is sent until its execution ends. Recovery releases any other run that
           this worker holds, which is how a claim with an unknown outcome is resolved.
"""

import asyncio
import zlib
from collections.abc import Iterator
from contextlib import contextmanager

from msgspec.structs import replace

from kvstore.client import Client, Found, Get, Invalid, Item, KVError, Lease, Page, Scan, TooLarge, TxnDone
from kvstore.recipes.retrier import RETRY_SECONDS_MAX, Retrier
from kvstore.runs import control, transitions
from kvstore.runs.errors import UnreadableRecord
from kvstore.runs.keys import RunKeys
from kvstore.runs.records import Failure, Run
from kvstore.workflows import logs, sealed_errors, tracing
from kvstore.workflows.definitions import Catalog, served
from kvstore.workflows.dispatching.arrivals import Arrivals
from kvstore.workflows.dispatching.head import Due
from kvstore.workflows.dispatching.recovery import Recovery, delete_orphan
from kvstore.workflows.engine.execution import Execution
from kvstore.workflows.engine.step_limits import StepLimits
from kvstore.workflows.metrics import Result, WorkerMetrics
from kvstore.workflows.outcomes import Ending
from kvstore.workflows.supervision.supervisor import Supervisor
from kvstore.workflows.values.payload import PLAIN, Payloads
from kvstore.workflows.worker_tasks import now_ms

CLAIM_BYTES_MAX = 16 * 1024  # shards retain the results of transactions, so a larger run is read separately


class Runner:
    def __init__(
        self,
        kv: Client,
        worker: str,
        lease: Lease,
        catalog: Catalog,
        supervisor: Supervisor,
        retrier: Retrier,
        metrics: WorkerMetrics,
        payloads: Payloads = PLAIN,
        *,
        arrivals: Arrivals,
        limits: StepLimits,
    ) -> None:
        self._limits = limits
        self._arrivals = arrivals
        self._payloads = payloads
        self.recovery = Recovery(kv, worker, self._executing, retrier, metrics)
        self._kv = kv
        self._worker = worker
        self._lease = lease
        self._catalog = catalog
        self._supervisor = supervisor
        self._metrics = metrics
        self._claims: dict[str, list[_Claim]] = {}  # a run can be due again before its last execution has returned
        self._uncertain: set[int] = set()  # buckets with a claim that timed out, and may still take effect
        self._draining = False

    def held(self, run_id: str, version: int) -> None:
        """This worker's held key was written: by the claim, and after that for each message."""
        if version > 1:
            for claim in self._claims.get(run_id, ()):
                claim.notify()
        elif _bucket(run_id) in self._uncertain:
            self.recovery.request(RunKeys(run_id).partition)

    def released(self, run_id: str) -> None:
        """This worker's held key was deleted, usually by the execution itself."""
        for claim in self._claims.get(run_id, ()):
            if claim.execution is not None:
                claim.execution.verify()

    def notify_all(self, partition: int) -> None:
        for run_id, claims in self._claims.items():
            if RunKeys(run_id).partition == partition:
                for claim in claims:
                    claim.notify()

    def drain(self) -> None:
        self._draining = True
        for claims in self._claims.values():
            for claim in claims:
                if claim.execution is not None:
                    claim.execution.drain()

    async def handle(self, due: Due) -> None:
        stored, keys = transitions.Stored.of(due.value), RunKeys(due.run_id)
        old = stored.run
        if old.id != due.run_id or transitions.due_key(keys, old, due.time) != due.key:
            raise UnreadableRecord("its due key holds the record of another run")
        if await self._arrivals.intercept(stored, due.key):
            return
        run, plan = transitions.claim(stored, self._worker, now_ms(self._kv), *self._version_and_code(old))
        # Every replica executes the claim's reads. A run that has never been claimed has no journal to scan, except a
        # fork, which has a wake key. Its input cannot change while its record does not.
        arguments = None if old.claims else await self._kv.get(keys.input)
        reads: list[Get | Scan] = [Get(0, keys.wake), Get(0, keys.owner)]
        if arguments is None:
            reads = [Scan(0, keys.prefix, keys.chunks, bytes_max=CLAIM_BYTES_MAX)]
        with self._claiming(run) as claim:
            done = await self._kv.txn(plan.conditions, [*plan.then, *reads], [Get(0, keys.record)])
            self._after_claim(run)
            if done.failed is not None:
                self._metrics.conflicts.inc()
                if done.results[0] is None:
                    await delete_orphan(self._kv, run.id, due.key)
            elif not self._draining:
                self._metrics.claim_delay.observe(max(0, self._kv.time() - max(due.time, old.updated_at) / 1000))
                items = None
                if isinstance(last := done.results[-1], Page):
                    items = last.items if last.cursor is None else None
                elif arguments is not None and done.results[-2] is None:  # no message has arrived
                    items = _new_group(keys, arguments, last)
                await self._execute(claim, items)

    async def start(self, new: Run, arguments: bytes, created: asyncio.Future[TxnDone]) -> None:
        """Create a run that is already claimed, and execute it. `created` gets the outcome of the creation."""
        run = transitions.claimed(new, self._worker, new.created_at, *self._version_and_code(new))
        keys = RunKeys(run.id)
        with self._claiming(run) as claim:
            try:
                done = await control.try_start(self._kv, run, arguments, Get(0, keys.owner))
                self._after_claim(run)
            except Exception as error:
                self._recover(run, error)
                if not created.done():
                    created.set_exception(error)
                return
            if not created.done():  # the caller may have been cancelled
                created.set_result(done)
            if done.failed is None and not self._draining:
                self._metrics.eager_starts.inc()
                await self._execute(claim, _new_group(keys, arguments, done.results[-1]))

    def ending(self, run_id: str) -> asyncio.Future[Ending | None] | None:
        """Resolves when the run's execution ends: with None, unless it finished the run.

        Invariant: the finishing write is sent after this call, so the caller never gets an outcome that a retry or a
                   deletion had already replaced.
        """
        if not (claims := self._claims.get(run_id)):
            return None
        claim = claims[-1]
        return None if claim.execution is not None and claim.execution.finishing else claim.ended

    @contextmanager
    def _claiming(self, run: Run) -> Iterator[_Claim]:
        claim = _Claim(run)
        self._claims.setdefault(run.id, []).append(claim)
        try:
            yield claim
        except KVError as error:
            self._recover(run, error)
            raise
        finally:
            self._claims[run.id].remove(claim)
            if not self._claims[run.id]:
                del self._claims[run.id]
            claim.end()

    def _after_claim(self, run: Run) -> None:
        if self._draining or _bucket(run.id) in self._uncertain:
            self.recovery.request(RunKeys(run.id).partition)

    def _recover(self, run: Run, error: Exception) -> None:
        if isinstance(error, KVError) and error.outcome == "unknown":
            self._uncertain.add(_bucket(run.id))
        self.recovery.request(RunKeys(run.id).partition)

    async def _execute(self, claim: _Claim, items: list[Item] | None) -> None:
        run, metrics, outcome = claim.run, self._metrics, Result.LOST
        run, span = tracing.begin_execution(run)
        metrics.running.inc()
        try:
            claim.execution = Execution(
                self._kv,
                self._catalog[run.name],
                run,
                items,
                supervisor=self._supervisor,
                on_step=metrics.record_step,
                payloads=self._payloads,
                limits=self._limits,
                lost=lambda: self._lease.lost,
            )
            if claim.notified:
                claim.execution.notify()
            outcome = await claim.execution.run()
        except Exception as error:
            if isinstance(error, KVError) and not isinstance(error, Invalid | TooLarge):
                await asyncio.sleep(RETRY_SECONDS_MAX)  # the next owner would probably be refused too
                raise
            tracing.fail(span, sealed_errors.hidden(self._payloads, failure := Failure.of(error)))
            plan = transitions.pause(run, now_ms(self._kv), sealed_errors.sealed(self._payloads, failure))
            try:
                if (await self._kv.txn(*plan)).failed is None:
                    outcome = Result.PAUSED
            finally:
                logs.run_stopped(run, "paused" if outcome is Result.PAUSED else "abandoned", failure, error)
        finally:
            tracing.end(span, outcome)
            metrics.running.dec()
            metrics.executions.labels(run.name, outcome).inc()

    def _version_and_code(self, run: Run) -> tuple[int, int]:
        workflow = served(self._catalog, run)
        return max(self._catalog[run.name]), workflow.code if workflow else 0

    def _executing(self, run: Run) -> bool:
        claims = self._claims.get(run.id, ())
        return any((claim.run.nonce, claim.run.claims) == (run.nonce, run.claims) for claim in claims)


def _new_group(keys: RunKeys, arguments: bytes, owner: object) -> list[Item]:
    """What an execution needs of a run without a journal or messages."""
    assert isinstance(owner, Found)
    revision = owner.mod_revision
    return [
        Item(keys.input, arguments, revision, revision, 1),
        Item(keys.owner, owner.value, revision, owner.create_revision, owner.version),
    ]


def _bucket(run_id: str) -> int:
    """Bounds a set of runs. A false match only costs a sweep."""
    return zlib.crc32(run_id.encode()) & 0xFFFF


class _Claim:
    def __init__(self, run: Run) -> None:
        self.run = run
        self.execution: Execution | None = None
        self.notified = False  # a message's event can overtake the response to the claim
        self.ended: asyncio.Future[Ending | None] = asyncio.get_running_loop().create_future()

    def end(self) -> None:
        if self.execution is None or (outcome := self.execution.stored) is None:
            self.ended.set_result(None)
        else:
            run = replace(self.run, status=outcome.status, error=outcome.error)
            self.ended.set_result((run, outcome.result or b""))

    def notify(self) -> None:
        self.notified = True
        if self.execution is not None:
            self.execution.notify()

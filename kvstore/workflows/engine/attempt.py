"""Runs one attempt of a step, and turns its outcome into a journal entry."""

import asyncio
import concurrent.futures
import functools
import inspect
import math
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext, suppress
from typing import Any

from msgspec.structs import replace

from kvstore.client import DiskFull, Found, Get, RateLimited, Transaction, TransactionTooSlow, Unauthenticated
from kvstore.recipes import no_room
from kvstore.recipes.django_connections import RecycledConnections, refuse_quiet_rollback, repair_async_connections
from kvstore.recipes.tasks import is_closing, is_ctrl_c, spawn
from kvstore.runs.limits import TIME_MAX
from kvstore.runs.records import Emitted, Entry, Failure, decode
from kvstore.runs.transitions import Transition
from kvstore.workflows import hooks, logs, sealed_errors, tracing
from kvstore.workflows.context import CURRENT, AttemptState, RunContext, digest
from kvstore.workflows.definitions import Invocation
from kvstore.workflows.engine import step_clients
from kvstore.workflows.engine.doubt import leaves_doubt
from kvstore.workflows.engine.emissions import Withheld
from kvstore.workflows.engine.heartbeats import AttemptProgress
from kvstore.workflows.engine.journal import Journal, Lost, is_outage, log
from kvstore.workflows.engine.replay import WorkflowCall
from kvstore.workflows.engine.variables import within
from kvstore.workflows.errors import CodecError, DroppedCall, FailRun, PayloadError
from kvstore.workflows.supervision.forks import Unforked
from kvstore.workflows.supervision.supervisor import CLEANUP_SECONDS, Supervisor
from kvstore.workflows.values import failures, marks

TRANSACTION_SECONDS = 30.0
READ_SLACK_SECONDS = 1.0  # lets a blocked read report the outage before the function is interrupted
HOOK_SECONDS = 60.0  # beyond the step's timeout, for a plain hook that has begun to commit
PAUSE_DELAY_SECONDS = 30.0  # for the other steps of a run that is about to pause
_NOTHING = nullcontext()


def after(now: int, seconds: float) -> int:
    """A time that is not early, although `now` was rounded down."""
    return now if seconds == 0 else math.ceil(min(now + 1 + seconds * 1000, TIME_MAX))


class _CancelArrived(Exception):
    """Aborts a transaction, so that the execution reads its inbox first."""


class _Withdrawn(Exception):
    """The attempt has been given up, or the step has seen that it is cancelled and its outcome may be partial."""


class Attempt:
    """`stopping` returns whether the run wants its steps to end. Other threads call it."""

    def __init__(
        self, journal: Journal, call: WorkflowCall, supervisor: Supervisor, stopping: Callable[[], bool]
    ) -> None:
        self._supervisor = supervisor
        self._journal = journal
        self._invocation: Invocation = call.request
        self._step = self._invocation.step
        last = journal.entries.get(call.position)
        started_at, number = (last.started_at, last.attempts + 1) if last else (journal.now(), 1)
        self._entry = Entry(
            *(call.position, call.kind, call.name, "completed", started_at),
            attempts=number,
            after=call.after,
            error=last.error if last else None,
            arguments=call.arguments,
            layouts=call.layouts,
            sealed_arguments=call.sealed_arguments,
            typed=last.typed if last else True,
            in_doubt=last.in_doubt if last else False,
        )
        self._kept = last if last and last.status == "waiting" and last.value is not None else None  # see `_keep`
        self._key = digest(journal.run, call.position, call.name)
        self._progress = AttemptProgress(journal, call.position, self._key, stopping, call.future)
        self._state = AttemptState() if self._step.transactional else self._progress
        self._variables = call.variables
        self._span: Any = None
        self._withheld: Withheld | None = None  # from the last call of a transactional step's function
        if self._step.threaded:
            self._thread = concurrent.futures.Future[None]()  # running while a thread is inside the step
            self._committing = concurrent.futures.Future[None]()  # either that thread starts it, or the loop cancels it
        self.refusal: no_room.Refusal | None = None  # set if the attempt does not count, because it found no room
        self._leaving_hook = False  # on the event loop
        self._expiry: TimeoutError | None = None  # a timeout that has left the step as a cancellation
        self._awaited: asyncio.Future[Entry] | None = call.future  # None once the attempt has ended

    async def run(self) -> Entry | None:
        """None means that the attempt does not count."""
        if self._kept is not None:
            return replace(self._kept, status="completed", due_at=None)
        if not self._journal.payloads.checks.strict:
            return await within(self._variables, self._traced(self._run()))
        awaited, attempts = self._awaited, self._journal.attempts
        attempts.add(ended := asyncio.get_running_loop().create_future())
        try:
            entry = await within(self._variables, self._traced(self._run()))
        finally:
            attempts.remove(ended)
            ended.set_result(None)
        if entry is not None and entry.validated and awaited is not None and not awaited.done():
            await self._keep(entry)
        return entry

    async def _keep(self, entry: Entry) -> None:
        """A marked result pauses the run when it is delivered, which gives up the other steps. So let those end first.

        Invariant: several may be marked, and only one is delivered. Each is therefore stored as a step whose retry is
                   due, and the next attempt returns the stored value without calling the step.
        """
        journal = self._journal
        journal.add(replace(entry, status="waiting", due_at=journal.now()))
        journal.publications.wake()
        await asyncio.sleep(0)  # steps that were started together with this one have yet to begin
        with suppress(TimeoutError):
            async with asyncio.timeout(PAUSE_DELAY_SECONDS):
                while journal.attempts:
                    await asyncio.wait(journal.attempts)

    async def commit(self) -> Entry | None:
        """Run a transactional step. A completed entry is already stored. None means that the attempt does not count."""
        entry = await within(self._variables, self._traced(self._commit()))
        if entry is not None and entry.order and self._withheld is not None:
            self._withheld.committed()
        return entry

    def follows_interruption(self) -> None:
        """An earlier owner of the run may have been in an attempt, whose outcome is lost."""
        self._entry = replace(self._entry, in_doubt=True)

    def give_up(self, task: asyncio.Task[None]) -> None:
        """Cancel the attempt's task. A hook that is committing or rolling back gets time to finish."""
        self._supervisor.await_cleanup(task)
        if self._leaving_hook:
            timer = task.get_loop().call_later(CLEANUP_SECONDS, task.cancel)
            task.add_done_callback(lambda _: timer.cancel())
        else:
            task.cancel()

    def cancelled_itself(self, cause: asyncio.CancelledError) -> Entry:
        """The outcome if the step's own code has cancelled the attempt's task, as a home-made timeout does."""
        return self._failed(self._cancellation(cause))

    def _cancellation(self, cause: asyncio.CancelledError) -> Exception:
        error = self._expiry or RuntimeError(f"step {self._step.name!r} cancelled its own task")
        error.__cause__ = cause
        return error

    @property
    def has_thread(self) -> bool:
        """Whether a thread is inside the step, or may still enter it."""
        return self._step.threaded and not self._thread.done()

    def after_thread(self, callback: Callable[[], object], limit: float | None) -> None:
        """Call this once the attempt has ended. `callback` runs when no thread is inside the step, or after `limit`."""
        if not self._step.threaded or self._thread.cancel() or self._thread.done():
            callback()
        else:
            returned = asyncio.wait([asyncio.wrap_future(self._thread)], timeout=limit)
            spawn(returned).add_done_callback(lambda _: callback())

    async def _traced[E: (Entry, Entry | None)](self, work: Coroutine[Any, Any, E]) -> E:
        run, entry, outcome = self._journal.run, self._entry, "interrupted"
        fields = logs.fields(run.id, run.name, entry.name, entry.attempts)
        self._span = tracing.begin_attempt(f"{entry.kind} {entry.name}", fields)
        try:
            if (result := await work) is not None:
                outcome = "retried" if result.status == "waiting" else result.status
            return result
        finally:
            self._awaited = None
            if not self._step.threaded:
                repair_async_connections()
            tracing.end(self._span, outcome)

    def _publish(self, name: str, value: bytes) -> None:
        """A thread that outlives its attempt must not replace later values."""
        if self._is_awaited():
            self._journal.publications.offer(name, value)

    def _emit(self, name: str, value: bytes) -> concurrent.futures.Future[None] | None:
        journal, event = self._journal, Emitted(value, self._entry.position, self._entry.attempts)
        return journal.emissions.offer(name, event, self._is_awaited, journal.publications.wake)

    def _is_awaited(self) -> bool:
        return (awaited := self._awaited) is not None and not awaited.done()

    async def _run(self) -> Entry | None:
        if (emissions := self._journal.emissions).used:
            entry, wake = self._entry, self._journal.publications.wake
            emissions.begin(entry.position, entry.attempts, self._progress.earlier(), wake)
        try:
            return await self._invoke(self._step.timeout)
        except Lost, CodecError:
            raise
        except _Withdrawn:
            return None
        except Exception as error:
            await self._progress.save()
            refusal = None if isinstance(error, self._step.no_retry) else no_room.refusal_in(self._journal.kv, error)
            if not isinstance(refusal, RateLimited) or self._step.retries != 0:  # that may make it repeat many times
                self.refusal = refusal
            return None if self.refusal else self._failed(error)

    async def _commit(self) -> Entry | None:
        journal, limit = self._journal, self._step.timeout or TRANSACTION_SECONDS
        for _ in range(2):  # an outage may have used up most of the first try's time
            try:
                entry = await journal.kv.transact(self._transaction, timeout=limit)
            except Lost, Unauthenticated, CodecError:
                raise
            except _CancelArrived:
                journal.stale = True
                return None
            except TransactionTooSlow:
                continue
            except Exception as error:
                causes = (error, error.__cause__, error.__context__)
                if isinstance(refusal := next(filter(None, map(no_room.any_refusal_in, causes)), None), DiskFull):
                    self.refusal = refusal  # of the commit, or raised before it: either way, nothing was applied
                    return None
                if any(map(is_outage, causes)):
                    log.warning(
                        "step %r of run %r is waiting for the store: %r", self._step.name, journal.run.id, error
                    )
                    return await self._resolve()
                return self._failed(error)
            journal.version += 1
            return entry
        return self._failed(self._timed_out(limit))

    async def _transaction(self, txn: Transaction) -> Entry:
        journal, keys = self._journal, self._journal.keys
        # The commit validates this read, which fences it like any other write of the journal.
        owner, cancel = await txn.get_many([keys.owner, keys.cancel])
        if owner != journal.owner:
            raise Lost
        if cancel is not None and journal.cancel is None:
            raise _CancelArrived
        limit = (self._step.timeout or TRANSACTION_SECONDS) + READ_SLACK_SECONDS
        withheld = self._withheld = Withheld(journal.emissions, self._entry.position, self._entry.attempts)
        try:  # the step may cancel its task, which must not be the execution's
            entry = journal.ordered(await spawn(self._invoke(limit, txn)))
        except asyncio.CancelledError as error:
            if (task := asyncio.current_task()) and task.cancelling():
                raise
            raise self._cancellation(error) from error
        for put in withheld.writes():
            txn.put(put.key, put.value)
        txn.put(keys.entry(entry.position), journal.encode(entry))
        txn.put(keys.owner, journal.owner)
        return entry

    async def _resolve(self) -> Entry | None:
        """Learn whether the commit was applied, after making sure that it cannot be applied later."""
        journal = self._journal
        await journal.write(Transition([], []))
        found = await journal.persist(lambda: journal.kv.txn(then=[Get(0, journal.keys.entry(self._entry.position))]))
        if isinstance(record := found.results[0], Found) and (entry := decode(Entry, record.value)).order:
            return entry
        await asyncio.sleep(journal.kv.random.uniform(0.1, 0.5))
        return None

    def _new_context(self) -> RunContext:
        """Invariant: the attempt does not keep its context. That cycle would keep the whole run after its end."""
        journal = self._journal
        return RunContext(
            journal.run.id,
            journal.run.name,
            self._key,
            self._entry.attempts,
            keyspace=journal.kv.keyspace,
            step=self._entry.name,
            threaded=self._step.threaded,
            progress=self._state,
            _kv=lambda: step_clients.for_step(journal.kv),
            payloads=journal.payloads,
            publisher=self._publish,
            emitter=self._emit if self._withheld is None else self._withheld.offer,
        )

    async def _invoke(self, limit: float | None, *first: Transaction) -> Entry:
        if not self._step.threaded:
            await self._supervisor.let_loop_run()
        step, args, kwargs = self._invocation.copy(self._journal.rules)

        def call() -> Any:
            self._require_wanted()  # another worker may have completed this step, or a hook may have blocked
            with Unforked():
                return step.function(*first, *args, **kwargs)

        start, punctual = self._supervisor.threads.start, bool(step.limit and step.limit.starts)
        previous, progress, timeout, task = CURRENT.get(), self._progress, None, asyncio.current_task()
        self._state.dropped = ""  # a transaction may call the function again
        CURRENT.set(context := self._new_context())
        try:
            on_loop, on_thread = self._hook(context)
            work = functools.partial(self._on_thread, call, on_thread)
            with self._supervisor.watch(self._journal, step.name):
                async with on_loop:
                    try:
                        # The wait for a thread does not count towards the timeouts.
                        thread = await start(step.name, work, context.keyspace, punctual) if step.threaded else None
                        async with asyncio.timeout(limit) as timeout:
                            progress.begin(timeout, step.heartbeat_timeout)
                            with Unforked():
                                if thread is None:
                                    result = call()
                                else:
                                    result = await (thread if on_thread is _NOTHING else self._hooked(thread, timeout))
                                if inspect.isawaitable(result):
                                    result = await (result if on_thread is _NOTHING else self._in_hook(result, context))
                        self._require_wanted(None if on_loop is _NOTHING else result)
                    finally:
                        self._leaving_hook = on_loop is not _NOTHING
        except Exception as error:
            if timeout and timeout.expired() and (progress.saw_cancellation or isinstance(error, TimeoutError)):
                raise self._timed_out(limit or 0) from error
            if progress.saw_cancellation:
                raise _Withdrawn from None
            raise
        except BaseException as error:
            if is_closing(error, task) or is_ctrl_c(error):
                raise
            if task and task.cancelling():
                # A failed TaskGroup can leave the task's count raised, and asyncio.timeout then raises no TimeoutError.
                self._expiry = self._timed_out(limit or 0) if timeout and timeout.expired() else None
                raise (error if isinstance(error, asyncio.CancelledError) else asyncio.CancelledError()) from None
            raise (
                _Withdrawn() if progress.saw_cancellation else RuntimeError(f"step {step.name!r} raised {error!r}")
            ) from error
        finally:
            progress.end()
            if CURRENT.get() is context:
                CURRENT.set(previous)
        # Invariant: a result that would change is stored all the same, so that the step is not repeated.
        payloads = self._journal.payloads
        written = step.signature.write_result(result, payloads)
        mark = marks.make(written, payloads) if written.breach and self._entry.kind == "step" else b""
        return replace(self._entry, value=written.data, validated=mark)

    def _on_thread(self, call: Callable[[], Any], hook: AbstractContextManager[object]) -> Any:
        if not self._thread.set_running_or_notify_cancel():
            return None
        try:
            with RecycledConnections(), hook:
                result = call()
                self._require_wanted(None if hook is _NOTHING else result)
                if hook is not _NOTHING:
                    refuse_quiet_rollback()
                if not (inspect.isawaitable(result) or self._committing.set_running_or_notify_cancel()):
                    raise _Withdrawn
                return result
        finally:
            self._thread.set_result(None)

    async def _hooked(self, thread: asyncio.Future[Any], timeout: asyncio.Timeout) -> Any:
        """Invariant: a step whose plain hook has begun to commit does not time out, which would repeat its work."""
        try:
            await asyncio.wait([thread])  # `shield` would log an error that is handled below
            return thread.result()
        except asyncio.CancelledError:
            if self._committing.cancel() or not timeout.expired():
                raise
            return await asyncio.wait_for(thread, HOOK_SECONDS)
        finally:
            thread.cancel()

    async def _in_hook(self, work: Awaitable[Any], context: RunContext) -> Any:
        """A plain function has returned this, as a decorator of an async one does. Its thread has left the hook."""
        assert self._supervisor.around_step is not None
        async with hooks.Entered(self._supervisor.around_step(context)):
            result = await work
            self._require_wanted(result)
            return result

    def _require_wanted(self, result: object = None) -> None:
        """Invariant: a hook, which may commit the step's work, sees an exception if the outcome will be discarded."""
        self._journal.check_lease()
        if self._awaited is None or self._progress.saw_cancellation:
            raise _Withdrawn
        if dropped := self._state.dropped:
            advice = "Await it. In a plain step, call another step through its `function` attribute"
            raise DroppedCall(f"step {self._step.name!r} calls {dropped}, but never awaits it. {advice}")
        if result is not None and not inspect.isawaitable(result):  # the hook may yet change it, so this is a trial
            self._step.signature.encode_result(result, self._journal.payloads)

    def _hook(self, context: RunContext) -> tuple[AbstractAsyncContextManager[object], AbstractContextManager[object]]:
        """What to enter on the event loop, and what on the step's thread."""
        if (around := self._supervisor.around_step) is None:
            return _NOTHING, _NOTHING
        manager = around(context)
        if self._step.threaded and isinstance(manager, AbstractContextManager):
            return _NOTHING, hooks.Entered(manager)
        return hooks.Entered(manager), _NOTHING

    def _timed_out(self, limit: float) -> TimeoutError:
        if self._progress.silent:
            return TimeoutError(f"step {self._step.name!r} sent no heartbeat for {self._step.heartbeat_timeout:g} s")
        return TimeoutError(f"step {self._step.name!r} took longer than {limit:g} s")

    def _failed(self, error: Exception) -> Entry:
        entry = self._after_failure(error)
        assert entry.error is not None
        tracing.fail(self._span, sealed_errors.hidden(self._journal.payloads, entry.error))
        logs.attempt_failed(self._journal.run, entry, error)
        return entry

    def _after_failure(self, error: Exception) -> Entry:
        step, entry = self._step, replace(self._entry, error=Failure.of(error))
        retries = step.retries if entry.kind == "step" else 0 if self._journal.forced else step.compensation_retries
        exhausted = retries is not None and entry.attempts > retries
        final = isinstance(error, (PayloadError, FailRun, DroppedCall, *step.no_retry))
        if not step.transactional:  # a final error is an answer, also to the earlier attempts with the same key
            entry = replace(entry, in_doubt=leaves_doubt(error) or (entry.in_doubt and not final))
        if exhausted or final:
            payloads = self._journal.payloads
            stored = failures.store(error, secrets=payloads.codec is not None)
            return replace(entry, status="failed", value=payloads.seal(stored))
        pause = step.backoff * 2 ** min(entry.attempts - 1, 64) * self._journal.kv.random.uniform(1, 1.25)
        return replace(entry, status="waiting", due_at=after(self._journal.now(), min(pause, step.max_backoff)))

"""`Workflows`: starts, inspects and controls runs and schedules, from any process."""

import asyncio
import builtins
from collections.abc import Coroutine, Mapping, Sequence
from functools import partial
from typing import Any, overload

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from kvstore.client import (
    Client,
    Delete,
    DeleteRange,
    Invalid,
    KVError,
    Put,
    SyncClient,
    SyncTransaction,
    Transaction,
    TxnDone,
)
from kvstore.recipes.arguments import checked_timeout
from kvstore.recipes.bridge import Recipe, bridged, join
from kvstore.runs import control, envelope, fork, inputs, queries, schedule_control, transitions
from kvstore.runs.keys import RunKeys
from kvstore.runs.limits import LIST_RUNS_MAX, LIST_SCHEDULES_MAX, SIGNAL_BYTES_MAX
from kvstore.runs.options import StartOptions
from kvstore.runs.records import Failure, Run, Status
from kvstore.runs.schedules import Definition, Overlap, ScheduleKeys
from kvstore.runs.transitions import new_run
from kvstore.runs.views import RunDetail, RunInfo, RunPage, ScheduleDetail, ScheduleInfo, SchedulePage
from kvstore.workflows import origins, repeats, sealed_errors, tracing
from kvstore.workflows.client_types import typed_result, typed_schedule, typed_start, typed_start_in
from kvstore.workflows.context import CURRENT
from kvstore.workflows.definitions import Duration, Workflow
from kvstore.workflows.errors import STOPPED_BY
from kvstore.workflows.outcomes import Ending, wait, wait_published
from kvstore.workflows.run_ids import RunId, created_at_of, plain
from kvstore.workflows.streams import RunStream
from kvstore.workflows.values import payload
from kvstore.workflows.values.hints import Converter

UNAWAITED_MAX = 256
TRAILING_SECONDS_MAX = 5.0  # a local clock that is further ahead of the store's is wrong


class Workflows[C: Client | SyncClient](Recipe[C]):
    """Await the methods with a Client, and call them with a SyncClient. An unknown run id raises RunNotFound.

    One that a step creates has its worker's `converter` and `codec` by default. Pass None to do without.
    """

    def __init__(
        self,
        kv: C,
        *,
        converter: Converter | UnsetType | None = UNSET,
        codec: payload.Codec | UnsetType | None = UNSET,
    ) -> None:
        super().__init__(kv)
        workers = context.payloads if (context := CURRENT.get()) else payload.PLAIN
        self._payloads = payload.Payloads.of(
            workers.converter if converter is UNSET else converter, workers.codec if codec is UNSET else codec
        )
        if kv.read_mode != "linearizable":
            raise ValueError('workflows need a client with read_mode="linearizable"')
        self._started: dict[tuple[str, int | None], Workflow[..., Any]] = {}  # for the types of results
        self._sequence = transitions.Sequence()
        self._latest_start = 0
        self._unawaited: set[str] = set()  # the latest starts, which have probably not ended yet

    @typed_start
    @bridged
    async def start(
        self,
        kv: Client,
        workflow: Workflow[..., Any] | str,
        *args: Any,
        id: str | None = None,
        priority: int = 0,
        delay: Duration | None = None,
        tags: Mapping[str, str] | None = None,
        reuse_id: bool = False,
    ) -> str:
        """Start a run and return its id, which is random by default.

        Runs with a higher `priority` go first. The run begins no earlier than `delay` seconds from now. `list` finds
        it by its `tags`.

        If the id exists, nothing changes; if it was used for another workflow or other arguments, this raises
        RunConflict. After an unknown outcome, the error's `detail` is the id with which to repeat the call.

        With `reuse_id=True`, a finished run that has the id is replaced, even by a call that repeats its start. The
        returned RunId then names this one run: once another has the id, calls with it raise RunReplaced.
        """
        run, arguments = self._prepare(workflow, args, id, options := StartOptions(priority, delay, tags))
        run = _dated(run, options, await self._start_time(kv, workflow, run.id))
        try:
            with tracing.starting(run) as run:
                done = await self._create(kv, run, arguments)
                started = run
                if done.failed is not None:
                    run, done = await control.reuse(kv, run, arguments, done) if reuse_id else (run, done)
                    started = control.started(run, arguments, done, self._differ(workflow, args))
            self._latest_start = max(self._latest_start, run.created_at)
        except KVError as error:
            if error.definite:
                raise
            advice = "start it again with this id"
            if reuse_id:
                advice = "look at it before you start it again, since reuse_id would replace it once it has finished"
            message = f"run {run.id!r} may have started: {advice}"
            raise type(error)(message, definite=False, detail=run.id) from error
        if len(self._unawaited) >= UNAWAITED_MAX:
            self._unawaited.clear()
        self._unawaited.add(run.id)
        return _id_of(started, reuse_id)

    @typed_start_in
    def start_in(
        self,
        txn: Transaction | SyncTransaction,
        workflow: Workflow[..., Any] | str,
        *args: Any,
        id: str | None = None,
        priority: int = 0,
        delay: Duration | None = None,
        tags: Mapping[str, str] | None = None,
        reuse_id: bool = False,
    ) -> Coroutine[Any, Any, str] | str:
        """As `start`, but the run starts only if the transaction commits.

        The commit raises TooLarge if `reuse_id` would replace a run of over 1,000 keys. Delete such a run first.
        """
        self._check_joins(txn)
        run, arguments = self._prepare(workflow, args, id, options := StartOptions(priority, delay, tags))
        run = tracing.linked(run)  # no span of its own, because a transaction may run several times

        keys = [*inputs.keys_to_read(run.id), *([RunKeys(run.id).cancel] if reuse_id else [])]

        def dated() -> Run:
            now, sequence = self._sequence.date(self._now())
            return replace(_dated(run, options, now), sequence=sequence + 1)

        def write(record: bytes | None) -> str | None:
            new, writes = control.start_writes(record, dated, arguments, reuse_id=reuse_id)
            _write(txn, writes)
            return None if new is None else _id_of(new, reuse_id)

        def repeat(stored: Sequence[bytes | None]) -> str:
            control.check_not_cancelled(run.id, stored[3] if reuse_id else None)
            return _id_of(inputs.check_repeat(run, arguments, stored[:3], self._differ(workflow, args)), reuse_id)

        async def write_after(txn: Transaction, record: Coroutine[Any, Any, bytes | None]) -> str:
            return write(await record) or repeat(await txn.get_many(keys))

        if isinstance(txn, Transaction):
            # The read begins here, so that the transaction refuses to commit if the caller forgets `await`.
            return write_after(txn, txn.get(keys[0]))
        return write(txn.get(keys[0])) or repeat(txn.get_many(keys))

    @typed_result
    @bridged
    async def result(self, kv: Client, id: str, timeout: float | None = None, *, type: Any = None) -> Any:
        """Wait for the result. Raises RunFailed, RunCancelled, RunPaused, or TimeoutError after `timeout` seconds.

        The result is decoded as `type`. The default is the workflow's return type, if this object has started it.
        """
        new, created_at = id in self._unawaited, created_at_of(id)
        self._unawaited.discard(id)
        run, found = await wait(
            kv, id, checked_timeout(timeout), self._local_ending(id), new=new, created_at=created_at
        )
        if run.status != "completed":
            raise STOPPED_BY[run.status](id, run.error and self._show(run.error))
        found = envelope.join(found, run.result_notes)
        payloads = self._payloads.under(run.rules or len(run.result_notes))  # 0.3.0 may have dropped the rules
        if type is None and (workflow := self._definition(run)):
            return workflow.signature.decode_result(found, payloads)
        return payloads.decode(found, Any if type is None else type, f"the result of run {id!r}")

    @bridged
    async def published(self, kv: Client, id: str, name: str, timeout: float | None = None, *, type: Any = None) -> Any:
        """Return the value that the run last published under `name`, decoded as `type`.

        If there is none yet, wait for it. Raises NotPublished if the run finishes first, RunPaused if it pauses, or
        TimeoutError after `timeout` seconds.
        """
        data = await wait_published(kv, id, name, checked_timeout(timeout), self._show, created_at_of(id))
        return self._payloads.decode(data, Any if type is None else type, f"the value {name!r} of run {id!r}")

    @overload
    def stream[T](
        self, id: str, name: str, *, after: int = 0, timeout: float | None = None, type: type[T]
    ) -> RunStream[T]: ...
    @overload
    def stream(
        self, id: str, name: str, *, after: int = 0, timeout: float | None = None, type: Any = None
    ) -> RunStream[Any]: ...
    def stream(
        self, id: str, name: str, *, after: int = 0, timeout: float | None = None, type: Any = None
    ) -> RunStream[Any]:
        """Iterate over the values that the run emits under `name`, decoded as `type`, until the run ends.

        `after` is the `position` of an earlier reader. After the last value, a run that did not complete raises as in
        `result`. A wait of `timeout` seconds for the next value raises TimeoutError, and the iteration can go on.

        It skips the values of attempts that did not complete, and raises StreamReplaced if it has yielded one of them.
        """
        what = f"a value in stream {name!r} of run {id!r}"
        decode = partial(self._payloads.decode, hint=Any if type is None else type, what=what)
        if (timeout := checked_timeout(timeout)) == 0:
            raise ValueError("the timeout must be above 0, or None")
        return RunStream(self._kv, id, name, after, timeout, decode, self._show, created_at_of(id))

    @bridged
    async def describe(self, kv: Client, id: str) -> RunDetail:
        """Return the run's status, input, result, timeline and signals."""
        created_at = created_at_of(id)
        return await queries.describe(kv, id, decode=self._payloads.show, show=self._show, created_at=created_at)

    @bridged
    async def list(
        self,
        kv: Client,
        *,
        status: Status | None = None,
        name: str | None = None,
        tags: Mapping[str, str] | None = None,
        limit: int | None = None,
    ) -> builtins.list[RunInfo]:
        """Return the matching runs, newest first. A run must have all `tags`, which are indexed. It is no snapshot."""
        return self._show_errors(await collect(kv, status, name, limit, tags=tags)).runs

    @bridged
    async def list_page(
        self,
        kv: Client,
        *,
        status: Status | None = None,
        name: str | None = None,
        tags: Mapping[str, str] | None = None,
        limit: int = 100,
        cursor: str | None = None,
    ) -> RunPage:
        """Return one page of `list`, which may be empty. Continue with its `cursor` until that is None."""
        page = await queries.list_runs(kv, status=status, name=name, tags=tags, limit=limit, cursor=cursor)
        return self._show_errors(page)

    @bridged
    async def signal(
        self,
        kv: Client,
        id: str,
        name: str,
        value: Any = None,
        *,
        signal_id: str | None = None,
        start: tuple[Any, ...] | None = None,
        reuse_id: bool = False,
    ) -> bool:
        """Send a signal, which is kept until the run waits for it. Raises RunConflict if the run has finished.

        With `start=(workflow, *args)`, a run that does not exist is started in the same transaction. With
        `reuse_id=True`, it also replaces one that has finished.

        Returns False if the run already received `signal_id`. After an unknown outcome, the error's `detail` is the
        `signal_id` with which to repeat the call.
        """
        if start is not None and not (isinstance(start, tuple) and start):
            raise TypeError(f"start must be a tuple of a workflow and its arguments, not {start!r:.60}")
        if reuse_id and start is None:
            raise TypeError("reuse_id needs start=, which names the run that replaces a finished one")
        data = self._payloads.encode(value, f"the value of signal {name!r}", SIGNAL_BYTES_MAX)
        signal_id = self._random_id() if signal_id is None else signal_id
        now, new = await (_stamp(kv, id) if start is None else self._start_time(kv, start[0], id)), None
        if start is not None:
            run, arguments = self._prepare(start[0], start[1:], id, options := StartOptions())
            new = tracing.linked(_dated(run, options, now)), arguments
            self._latest_start = max(self._latest_start, now)
        send = partial(control.signal, kv, id, name, data, signal_id=signal_id, now=now)
        try:
            return await (send(created_at=created_at_of(id)) if new is None else send(start=new, reuse_id=reuse_id))
        except KVError as error:
            if error.definite:
                raise
            message = f"the signal may have been sent: send it again with the signal id {signal_id!r}"
            raise type(error)(message, definite=False, detail=signal_id) from error

    @overload
    def signal_in(
        self, txn: Transaction, id: str, name: str, value: Any = None, *, signal_id: str | None = None
    ) -> Coroutine[Any, Any, bool]: ...
    @overload
    def signal_in(
        self, txn: SyncTransaction, id: str, name: str, value: Any = None, *, signal_id: str | None = None
    ) -> bool: ...
    def signal_in(
        self,
        txn: Transaction | SyncTransaction,
        id: str,
        name: str,
        value: Any = None,
        *,
        signal_id: str | None = None,
    ) -> Coroutine[Any, Any, bool] | bool:
        """As `signal`, but only if the transaction commits. A run gets a transaction's signals in order."""
        self._check_joins(txn)
        data = self._payloads.encode(value, f"the value of signal {name!r}", SIGNAL_BYTES_MAX)
        message = control.new_signal(name, data, self._random_id() if signal_id is None else signal_id, 0)
        send = partial(control.signal_in, run_id=id, message=message, created_at=created_at_of(id))
        return join(txn, partial(send, may_repeat=signal_id is not None))

    @bridged
    async def cancel(self, kv: Client, id: str, *, force: bool = False) -> bool:
        """Request cancellation, without waiting for it. Returns False if the run has already finished.

        The run awaits its steps and children, cleans up and compensates. Repeating the request changes nothing.
        `force=True` gives up steps, children, shields and cleanup, and ends the run even if it cannot compensate.
        """
        return await control.cancel(
            kv, id, now=await _stamp(kv, id), force=force, check=control.only(created_at_of(id))
        )

    @bridged
    async def retry(self, kv: Client, id: str, *, force: bool = False) -> None:
        """Continue a failed or paused run, without repeating its completed steps.

        Once compensation has begun, this repeats only the compensations that failed, or raises RunConflict if none did.
        It also raises RunConflict if steps ran in response to the failure, or if a child was rolled back or deleted.
        `force=True` discards those results instead, so that those steps and children may run again. It also lets a
        compensation whose arguments have changed run with those of its registration.
        """
        await control.retry(kv, id, now=await _stamp(kv, id), force=force, check=control.only(created_at_of(id)))

    @bridged
    async def fork(
        self,
        kv: Client,
        id: str,
        *,
        from_step: str | int,
        fork_id: str | None = None,
        version: int | None = None,
        force: bool = False,
    ) -> str:
        """Start a new run with the results that a finished or paused run had before a step, and return its id.

        `from_step` is the name of a step or child, if the run called it once, or else its position. `version` replaces
        the source's. A fork ends a paused source, and takes over its compensations. Any other fork pauses rather than
        run them. Without `force`, it raises RunConflict if work of the source may be repeated, or may never be undone.

        If `fork_id` belongs to a fork of this run, nothing changes. After an unknown outcome, the error's `detail` is
        the `fork_id` with which to repeat the call.
        """
        now, nonce = await _stamp(kv, id), self._random_id()
        fork_id = fork.default_id(id, nonce) if fork_id is None else fork_id
        trace = tracing.linked(new_run(fork_id, "", nonce=nonce, now=now)).trace
        chosen = fork.Fork(id, from_step, fork_id, version, force, created_at_of(id))
        try:
            await fork.start(kv, chosen, nonce=nonce, now=now, trace=trace)
        except KVError as error:
            if error.definite:
                raise
            message = f"the fork {fork_id!r} may have started: fork the run again with this id"
            raise type(error)(message, definite=False, detail=fork_id) from error
        return plain(fork_id)

    @bridged
    async def delete(self, kv: Client, id: str, *, force: bool = False) -> bool:
        """Delete a finished run, and return whether it existed. Its children remain, and its id can be reused.

        `force=True` also deletes an unfinished run, without running its compensations.
        """
        return await control.delete(kv, id, now=await _stamp(kv, id), force=force, created_at=created_at_of(id))

    @typed_schedule
    @bridged
    async def schedule(
        self,
        kv: Client,
        name: str,
        workflow: Workflow[..., Any] | str,
        *args: Any,
        cron: str,
        timezone: str = "UTC",
        overlap: Overlap = "allow",
        priority: int = 0,
        tags: Mapping[str, str] | None = None,
    ) -> ScheduleInfo:
        """Start a run with these arguments at each tick of `cron`, in `timezone`. Raises Invalid or PayloadError.

        With `overlap="skip"`, a tick starts none while the schedule's last run is unfinished. Each run gets `priority`
        and `tags`, and the highest version of the workflow that accepts the arguments.

        If the name exists, this replaces its definition, and a paused schedule stays paused. So the call can be made
        at every start-up, and repeated after an unknown outcome.
        """
        key = ScheduleKeys(name).record
        run, arguments = self._prepare(workflow, args, None, StartOptions(priority, None, tags))
        definition = Definition(run.name, cron, timezone, overlap, run.priority, run.tags, origins.of(run), run.noted)
        now = await _time(kv, key)
        return (await schedule_control.put(kv, name, definition, arguments, seed=run.nonce, now=now))[0]

    @bridged
    async def schedules(self, kv: Client, *, prefix: str = "", limit: int | None = None) -> builtins.list[ScheduleInfo]:
        """Return the schedules whose names begin with `prefix`, in order of name. It is no snapshot.

        A workflow's own `cron` is not among them.
        """
        return (await collect_schedules(kv, prefix, limit)).schedules

    @bridged
    async def schedules_page(
        self, kv: Client, *, prefix: str = "", limit: int = 100, cursor: str | None = None
    ) -> SchedulePage:
        """Return one page of `schedules`, which may be empty. Continue with its `cursor` until that is None."""
        return await schedule_control.list_page(kv, prefix=prefix, limit=limit, cursor=cursor)

    @bridged
    async def describe_schedule(self, kv: Client, name: str) -> ScheduleDetail:
        """Return a schedule with its arguments. Raises ScheduleNotFound."""
        return await schedule_control.describe(kv, name, decode=self._payloads.show)

    @bridged
    async def pause_schedule(self, kv: Client, name: str) -> ScheduleInfo:
        """Start no more runs until `resume_schedule`. Those that have started continue. Raises ScheduleNotFound."""
        return await schedule_control.set_paused(kv, name, True, now=await _time(kv, ScheduleKeys(name).record))

    @bridged
    async def resume_schedule(self, kv: Client, name: str) -> ScheduleInfo:
        """Continue with the next tick. Those that passed during the pause start no run. Raises ScheduleNotFound."""
        return await schedule_control.set_paused(kv, name, False, now=await _time(kv, ScheduleKeys(name).record))

    @bridged
    async def delete_schedule(self, kv: Client, name: str) -> bool:
        """Delete a schedule, and return whether it existed. The runs that it has started remain, and continue."""
        return await schedule_control.delete(kv, name)

    def _check_joins(self, txn: Transaction | SyncTransaction) -> None:
        """Either kind of transaction will do, whichever client this object has."""
        if not isinstance(txn, Transaction | SyncTransaction):
            raise TypeError(f"expected the transaction that transact() passes, not {type(txn).__name__}")
        self._check_keyspace(txn)

    async def _start_time(self, kv: Client, workflow: object, run_id: str) -> int:
        """Invariant: a run that may have a limit is dated after the runs that this object has started before."""
        now, earliest = await _stamp(kv, run_id), self._latest_start + 1
        unlimited = isinstance(workflow, Workflow) and workflow.flow is None
        return earliest if not unlimited and 0 < earliest - now <= TRAILING_SECONDS_MAX * 1000 else now

    async def _create(self, kv: Client, run: Run, arguments: bytes) -> TxnDone:
        return await control.try_start(kv, run, arguments)

    def _differ(self, workflow: Workflow[..., Any] | str, args: Sequence[Any]) -> inputs.Differ:
        return partial(repeats.differ, workflow, self._payloads, partial(self._encode, workflow, args))

    def _encode(self, workflow: Workflow[..., Any] | str, args: Sequence[Any]) -> bytes:
        if isinstance(workflow, str):
            return payload.encode_input(args, workflow, self._payloads)
        return workflow.signature.encode_arguments(args, payloads=self._payloads)

    def _local_ending(self, run_id: str) -> asyncio.Future[Ending | None] | None:
        """How an execution in this process finishes the run, if there is one."""
        return None

    def _definition(self, run: Run) -> Workflow[..., Any] | None:
        """The workflow as this object started it. A run that has continued as new may have moved to a later version."""
        workflow = self._started.get((run.name, run.version))
        if workflow is None and run.generation:
            earlier = (
                one for one in self._started.values() if one.name == run.name and one.version < (run.version or 0)
            )
            return max(earlier, key=lambda one: one.version, default=None)
        return workflow

    def _prepare(
        self, workflow: Workflow[..., Any] | str, args: Sequence[Any], run_id: str | None, options: StartOptions
    ) -> tuple[Run, bytes]:
        if isinstance(workflow, str):
            name, version = workflow, None
        elif isinstance(workflow, Workflow):
            name, version = workflow.name, workflow.version
            self._started[name, version] = workflow
        else:
            raise TypeError(f"expected a @workflow function or its name, not {workflow!r}")
        arguments, nonce = self._encode(workflow, args), self._random_id()
        run = new_run(nonce if run_id is None else run_id, name, nonce=nonce, now=self._now(), version=version)
        run = replace(run, noted=True) if isinstance(workflow, str) else origins.noted_in(run, workflow.origin)
        return options.apply(run), arguments

    def _show(self, failure: Failure) -> Failure:
        return sealed_errors.shown(self._payloads, failure)

    def _show_errors(self, page: RunPage) -> RunPage:
        for run in page.runs:
            run.error = run.error and self._show(run.error)
        return page

    def _now(self) -> int:
        return int(self._kv.time() * 1000)

    def _random_id(self) -> str:
        return f"{self._kv.random.getrandbits(96):024x}"


async def _stamp(kv: Client, run_id: str) -> int:
    return await _time(kv, RunKeys(run_id).record)


async def _time(kv: Client, key: bytes) -> int:
    """The store's time. A new client has only the local clock, which lacks the offset of a corrected cluster.

    Its first estimate trails by the delay of a response, and could date a run before one that was started earlier. So
    the local clock is used if the estimate confirms it.
    """
    if kv.knows_time:
        return int(kv.time() * 1000)
    local = kv.time()
    await kv.get_record(key)
    local, estimate = local + kv.time_corrections.last.offset_ms / 1000, kv.time()
    return int((local if 0 < local - estimate <= TRAILING_SECONDS_MAX else estimate) * 1000)


def _write(txn: Transaction | SyncTransaction, operations: Sequence[object]) -> None:
    for one in operations:
        match one:
            case Put():
                txn.put(one.key, one.value)
            case Delete():
                txn.delete(one.key)
            case _:
                assert isinstance(one, DeleteRange)
                txn.delete_range(one.start, one.end)


def _id_of(run: Run, reuse_id: bool) -> str:
    return RunId(plain(run.id), run.created_at) if reuse_id else plain(run.id)


def _dated(run: Run, options: StartOptions, now: int) -> Run:
    return options.apply(replace(run, created_at=now, updated_at=now, due_at=now))


async def collect(
    kv: Client,
    status: str | None,
    name: str | None,
    limit: int | None,
    cursor: str | None = None,
    tags: Mapping[str, str] | None = None,
) -> RunPage:
    """Read pages until `limit` runs match, or none are left."""
    if limit is not None and limit < 1:
        raise Invalid("the limit must be at least 1")
    runs: list[RunInfo] = []
    while True:
        size = LIST_RUNS_MAX if limit is None else min(LIST_RUNS_MAX, limit - len(runs))
        page = await queries.list_runs(kv, status=status, name=name, tags=tags, limit=size, cursor=cursor)
        runs += page.runs
        if (cursor := page.cursor) is None or len(runs) == limit:
            return RunPage(runs, cursor)


async def collect_schedules(kv: Client, prefix: str, limit: int | None, cursor: str | None = None) -> SchedulePage:
    """Read pages until there are `limit` schedules, or none are left."""
    if limit is not None and (type(limit) is not int or limit < 1):
        raise Invalid("the limit must be at least 1")
    found: list[ScheduleInfo] = []
    while True:
        size = LIST_SCHEDULES_MAX if limit is None else min(LIST_SCHEDULES_MAX, limit - len(found))
        page = await schedule_control.list_page(kv, prefix=prefix, limit=size, cursor=cursor)
        found += page.schedules
        if (cursor := page.cursor) is None or len(found) == limit:
            return SchedulePage(found, cursor)

"""Tests a deployment before it starts: replays the unfinished runs, and begins each stored schedule's next one.

Invariant: this only reads. The calls that workflow code makes beyond its journal are dropped, so no step runs.
Invariant: one run's journal is in memory at a time.
"""

import functools
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import aclosing, closing
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple, cast

from kvstore.client import Client, Item, KeyspaceSelection, KVError, NotFound
from kvstore.runs import gates, queries, store, transitions
from kvstore.runs.keys import RunKeys
from kvstore.runs.records import FINISHED, Entry, Failure, Run, decode, try_decode, with_error
from kvstore.runs.rules import RULES
from kvstore.runs.schedules import RECORDS, ScheduleKeys, StoredSchedule
from kvstore.runs.served import by_worker
from kvstore.runs.views import RunInfo
from kvstore.workflows import sealed_errors
from kvstore.workflows.definitions import Catalog, Workflow, served
from kvstore.workflows.dispatching.schedules import scheduled_run
from kvstore.workflows.dispatching.settings import Settings
from kvstore.workflows.engine.journal import Journal
from kvstore.workflows.engine.rehearsal import Rehearsal
from kvstore.workflows.engine.replay import ABANDON, Replay
from kvstore.workflows.errors import PayloadError, UnreadableRecord, WorkflowError
from kvstore.workflows.metrics import WorkerMetrics
from kvstore.workflows.supervision.supervisor import Supervisor
from kvstore.workflows.supervision.watchdog import RunStuck
from kvstore.workflows.values.checks import Breach, Checks
from kvstore.workflows.values.payload import Payloads
from kvstore.workflows.worker_tasks import now_ms

PROBLEMS_MAX = 10_000
REASON_CHARACTERS_MAX = 1_000
READS_MAX = 3
STUCK_MAX = 3  # runs of one version, each of which takes seconds
_ENDINGS = ("compensation", "unwind", "cancel", "timeout", ABANDON)  # entries of a run that was already ending

Kind = Literal["pause", "fail", "missing", "reject", "swap", "breach"]
Finding = tuple[Kind, str]


@dataclass(frozen=True, slots=True)
class RunProblem:
    id: str
    name: str
    kind: Kind  # the run would pause, fail, reject an unread signal or swap results, or its code is missing
    reason: str
    keyspace: str = field(default="default", compare=False)


@dataclass(slots=True)
class CheckReport:
    checked: int = 0
    problem_count: int = 0
    problems: list[RunProblem] = field(default_factory=list)  # the first PROBLEMS_MAX
    unserved: Counter[str] = field(default_factory=Counter)  # the unchecked runs of other workflows, by name
    breaches: list[RunProblem] = field(default_factory=list)  # of runs that go on because they are not strict
    need_codec: list[str] = field(default_factory=list)  # the workflows that take or return a secret, without a codec
    keyspaces: list[str] = field(default_factory=list)  # those that were checked
    unread: dict[str, str] = field(default_factory=dict)  # the others of a worker of several, with the error

    @property
    def ok(self) -> bool:
        return not self.problem_count and not self.unread


class _Listing(Checks):
    """Keeps the first breach of a run that is not strict."""

    lists = True
    finding: Finding | None = None
    payloads: Payloads

    def tolerate(self, breach: Breach) -> None:
        self.finding = self.finding or ("breach", str(breach))

    def arguments_differ(self, entry: Entry, checksums: Collection[int]) -> None:
        """A call that has the arguments of another gets the wrong result, which is a problem in any workflow."""
        super().arguments_differ(entry, checksums)
        for other in filter(None, (self._calls.get((entry.name, one)) for one in checksums)):
            if entry.status == "waiting" or (other.status, other.value) != (entry.status, entry.value):
                places = f"at position {entry.position} has the arguments of position {other.position}"
                self.finding = "swap", f"{entry.kind} {entry.name!r} {places}. Restore the order of the calls"

    @functools.cached_property
    def _calls(self) -> dict[tuple[str, int], Entry]:
        return {(one.name, known): one for one in self.entries.values() if (known := self.payloads.checksum_in(one))}


async def check_runs(
    kv: Client,
    settings: Settings,
    keyspaces: KeyspaceSelection | None,
    on_problem: Callable[[RunProblem], object] | None,
) -> CheckReport:
    report, stuck = CheckReport(), Counter[Workflow[..., Any]]()
    with closing(Supervisor(1, settings.lease_ttl, WorkerMetrics())) as supervisor:
        supervisor.start()
        for one in [kv] if keyspaces is None else map(kv.in_keyspace, await _selected(kv, keyspaces)):
            try:
                await _report(report, one, _Checker(one, settings, supervisor, stuck), settings.catalog, on_problem)
            except KVError as error:
                if keyspaces is None:
                    raise
                report.unread[one.keyspace] = str(error)
    if settings.payloads.codec is None:
        workflows = (one for versions in settings.catalog.values() for one in versions.values())
        report.need_codec = sorted({one.name for one in workflows if one.signature.mentions_secret})
    return report


async def _selected(kv: Client, keyspaces: KeyspaceSelection) -> list[str]:
    """A token without the grants sees no keyspace, and must not pass the check."""
    async with aclosing(kv.follow_keyspaces(keyspaces.wanted)) as changes:
        found = await anext(changes)
    if missing := keyspaces.unmatched(found):
        raise NotFound(missing)
    return list(found)


async def _report(
    report: CheckReport,
    kv: Client,
    checker: _Checker,
    catalog: Catalog,
    on_problem: Callable[[RunProblem], object] | None,
) -> None:
    replaced = _replaced(catalog, await by_worker(kv))
    async for run in checker.subjects():
        finding: Finding | None
        if run.name in catalog:
            finding = await run.check()
        elif run.name in replaced:
            finding = "missing", f"workflow {run.name!r} is not defined, although the current workers serve it"
        else:
            if run.name in report.unserved or len(report.unserved) < PROBLEMS_MAX:
                report.unserved[run.name] += 1
            continue
        report.checked += 1
        if finding is None:
            continue
        problem = RunProblem(run.id, run.name, finding[0], finding[1][:REASON_CHARACTERS_MAX], kv.keyspace)
        if problem.kind == "breach":
            if len(report.breaches) < PROBLEMS_MAX:
                report.breaches.append(problem)
            continue
        report.problem_count += 1
        if len(report.problems) < PROBLEMS_MAX:
            report.problems.append(problem)
        if on_problem is not None:
            on_problem(problem)
    report.keyspaces.append(kv.keyspace)


def _replaced(catalog: Catalog, workers: list[set[str]]) -> set[str]:
    """The workflows of the workers that are most like this one. Other services may share a library's with it."""
    likeness = [len(names & catalog.keys()) / len(names | catalog.keys()) for names in workers]
    best = max(likeness, default=0)
    return {name for names, one in zip(workers, likeness, strict=True) if one == best > 0 for name in names}


class _Subject(NamedTuple):
    id: str
    name: str
    check: Callable[[], Awaitable[Finding | None]]


class _Checker:
    def __init__(
        self, kv: Client, settings: Settings, supervisor: Supervisor, stuck: Counter[Workflow[..., Any]]
    ) -> None:
        self._kv = kv
        self._settings = settings
        self._supervisor = supervisor
        self._stuck = stuck

    async def subjects(self) -> AsyncIterator[_Subject]:
        async for page in queries.pages(self._kv):
            for run in page.runs:
                if run.status not in FINISHED:
                    yield _Subject(run.id, run.name, functools.partial(self._check_run, run))
        async for item in store.scan(self._kv, RECORDS):
            if (one := try_decode(StoredSchedule, item.value)) and one.due_at is not None:
                tick = self._kv.time_corrections.real(one.due_at) // 1000
                yield _Subject(
                    one.run_id(tick), one.definition.workflow, functools.partial(self._check_tick, one, tick)
                )

    async def _check_tick(self, schedule: StoredSchedule, tick: int) -> Finding | None:
        if (arguments := await self._kv.get(ScheduleKeys(schedule.name).input)) is None:
            return None
        settings = self._settings
        run = scheduled_run(schedule, tick, arguments, settings.catalog, settings.payloads, now=now_ms(self._kv))
        try:
            return await self._rehearse(run, store.Contents(arguments))
        except WorkflowError as error:
            return "pause", str(error)

    async def _check_run(self, run: RunInfo) -> Finding | None:
        """A worker may write between two pages of the journal, so a finding counts once a second read agrees."""
        keys, finding, seen = RunKeys(run.id), None, 0
        for _ in range(READS_MAX):
            items = [item async for item in store.scan(self._kv, keys.prefix, start=keys.input, end=keys.chunks)]
            previous, seen = seen, max((item.mod_revision for item in items), default=0)
            if seen == previous:
                break
            try:
                finding = await self._examine(keys, items)
            except (WorkflowError, UnreadableRecord) as error:
                finding = "pause", str(error)
            if finding is None:
                break
        return finding

    async def _examine(self, keys: RunKeys, items: list[Item]) -> Finding | None:
        run = next((decode(Run, item.value) for item in items if item.key == keys.record), None)
        if run is None or run.status in FINISHED or run.name not in self._settings.catalog:
            return None
        if any(item.key == keys.signals for item in items):
            items = [*items, *[item async for item in store.scan(self._kv, keys.sent_signals)]]
        return await self._rehearse(run, store.Contents.of(keys, items))

    async def _rehearse(self, run: Run, contents: store.Contents) -> Finding | None:
        if (workflow := served(self._settings.catalog, run)) is None:
            return "missing", f"version {run.version} of workflow {run.name!r} is not defined"
        if self._stuck[workflow] >= STUCK_MAX:
            return "pause", f"presumably: it was not replayed, because this code got stuck in {STUCK_MAX} other runs"
        try:
            return await self._supervisor.outside_task(lambda: self._replay(workflow, run, contents))
        except RunStuck:
            self._stuck[workflow] += 1
            raise

    def _replay(self, workflow: Workflow[..., Any], run: Run, contents: store.Contents) -> Finding | None:
        opened = functools.partial(sealed_errors.shown, self._settings.payloads)
        entries = {position: with_error(entry, opened) for position, entry in contents.journal.items()}
        payloads = self._settings.payloads.for_run(run, entries, _Listing)
        listing = cast(_Listing, payloads.checks)
        listing.payloads = payloads
        claimed = transitions.claimed(run, "", run.updated_at, workflow.version, workflow.code)
        replay = Rehearsal(claimed, entries, payloads, self._kv.keyspace)  # type: ignore[abstract]  # it has no I/O
        if replay.rules > RULES:
            return "pause", "the run needs a newer release"
        if gates.needs_gate(run):
            try:
                workflow.gate(contents.input or b"", payloads.reading(noted=run.noted))
            except Exception as error:
                return "pause", f"its limit_key fails: {type(error).__name__}: {Failure.of(error).message}"
        replay.on_error = workflow.on_error
        # The watchdog writes only after a lease is lost, and this journal has none to lose.
        replay.watch = functools.partial(self._supervisor.watch, Journal(self._kv, run, lambda: False, payloads))
        try:
            replay.start(functools.partial(workflow.execute, contents.input or b""), workflow.code)
            if listing.finding and listing.finding[0] == "swap":
                return listing.finding
            problem = _rejection(replay, contents) if replay.error is None else _failure(replay, entries)
            return problem or listing.finding
        finally:
            replay.discard()


def _failure(replay: Replay, entries: dict[str, Entry]) -> Finding | None:
    assert replay.error is not None
    if replay.held is None and any(one.kind in _ENDINGS for one in entries.values()):
        return None
    if replay.causes.is_journalled(replay.error):
        return None  # the call failed under the code that is deployed
    failure = Failure.of(replay.error)
    return "fail" if replay.held is None else "pause", f"{failure.type}: {failure.message}"


def _rejection(replay: Replay, contents: store.Contents) -> Finding | None:
    """Only the waits that the run has reached are known. Signals that are already rejected are no new problem."""
    consumed = {entry.ref for entry in contents.journal.values() if entry.kind == "signal"}
    for signal in contents.inbox if replay.rules else ():
        hints = [call.hint for call in replay.pending.values() if (call.kind, call.name) == ("signal", signal.name)]
        if signal.id in consumed or signal.error is not None or signal.value is None:
            continue
        payloads, problems = replay.payloads.reading(noted=signal.noted), []
        for hint in hints:
            try:
                payloads.receive_signal(signal.value, hint, hints, f"signal {signal.name!r}")
            except PayloadError as error:
                problems.append(str(error))
        if problems and len(problems) == len(hints):
            return "reject", problems[0]
    return None

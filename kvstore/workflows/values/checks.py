"""Decides what follows when a run breaches a rule: it pauses, unless `strict` is off.

The rules for values:
1. A value reads back equal and with the same classes, or as a base class that its hint names. See differences.
2. Plain data that its hint turns into another class is validated once, and the outcome is stored. See Payloads.settle.
3. The reader's class has every field that was stored. See class_changes.
4. A call's arguments can be copied, and are the same on replay. See copies.

Invariant: a run that a release before 0.7.0 has handled is not `typed`. It writes and reads values as that release did,
           and is checked only if `strict=True` is stated.
Invariant: a breach is found again at every replay until it is mended, so a retry alone never accepts one.
Invariant: a message names places and classes, and quotes no value.
"""

import asyncio
from collections.abc import Collection, Mapping
from contextvars import ContextVar
from typing import Any, NamedTuple, Self

from kvstore.runs.records import Entry, Run
from kvstore.runs.rules import DECISIONS, GUARD, RELEASE, guard
from kvstore.workflows.engine.scheduler import CannotContinue, Scheduler
from kvstore.workflows.errors import PayloadError

TYPED = "typed"  # the position of an entry that keeps a run typed, even if an earlier release copies its journal
_GUARD = guard("a value has kept its class or its names")
_TYPED = Entry(TYPED, GUARD, "", "completed", 1, 1)

Served = Mapping[tuple[str, int], tuple[str, ...]]  # the origins of a worker's workflows, by name and version


class Breach(NamedTuple):
    subject: str
    problem: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.subject} {self.problem}. {self.remedy}"


class Checks:
    """What the checks of one client or worker need to know or, if `run` is set, those of one execution."""

    lists = False  # every breach is wanted, although none pauses the run
    cancelled = False  # such a run is not strict, or one that a breach has paused could never compensate
    typed = True

    def __init__(
        self,
        strict: bool | None = None,
        served: Served | None = None,
        run: Run | None = None,
        entries: Mapping[str, Entry] | None = None,
    ) -> None:
        self.option = strict  # as it was stated
        self.strict = strict is not False
        self.served = served or {}
        self.run = run
        self.entries = {} if entries is None else entries  # the run's journal, which grows

    def __deepcopy__(self, memo: object) -> Checks:
        """A step may get `current()` as an argument, whose copy must not include the journal."""
        return self

    def begin(self, option: bool | None, *, rules: bool, typed: bool) -> None:
        """For the run's workflow, whose `option` overrides the worker's. Runs of release 0.3.0 have no `rules`."""
        calls = (entry for entry in self.entries.values() if entry.kind not in DECISIONS)
        self.typed = rules and typed and (TYPED in self.entries or all(entry.typed for entry in calls))
        self.option = self.option if option is None else option
        self.strict = rules and not self.cancelled and (self.typed if self.option is None else self.option)

    def require_release(self) -> None:
        """For a value that workflow code receives, and that an earlier release would replay as another."""
        replay: Any = calling_run()
        if replay is not None and TYPED not in self.entries and _TYPED not in replay.validated:
            replay.validated += [_TYPED] if RELEASE in self.entries else [_GUARD, _TYPED]

    def is_strict_for(self, option: bool | None) -> bool:
        """Whether to check the arguments of a workflow that has this option."""
        return self.strict if option is None or self.cancelled else option

    def report(self, breach: Breach, *, option: bool | None = None) -> None:
        """`option` is that of a workflow that is being started. Without a run, it raises PayloadError."""
        if not self.is_strict_for(option):
            self.tolerate(breach)
        elif (replay := calling_run()) is not None:
            replay.refuse(f"{breach}. Then retry the run")
        else:
            raise (CannotContinue if self.run else PayloadError)(str(breach))

    def tolerate(self, breach: Breach) -> None:
        """For a breach after which the run goes on."""

    def arguments_differ(self, entry: Entry, checksums: Collection[int]) -> None:
        """For a call whose entry has none of the checksums of its present arguments."""
        self.report(
            Breach(
                f"{entry.kind} {entry.name!r}",
                f"at position {entry.position} has other arguments than when it ran",
                "Make ids, times and settings in steps, and guard a change of the code with patched() or a new version",
            )
        )


def checked_option(strict: bool | None) -> bool | None:
    if strict is not None and type(strict) is not bool:
        raise TypeError(f"strict must be True or False, not {strict!r:.60}")
    return strict


def calling_run() -> Scheduler | None:
    """The run whose workflow code is calling, if any."""
    loop = asyncio._get_running_loop()
    return loop if isinstance(loop, Scheduler) else None


class Notices:
    """Collects, as a context manager, what code deep inside a reading finds. It does not know whose value it reads."""

    def __init__(self, what: str) -> None:
        self.what = what  # the subject of a breach that has none
        self.breaches: list[Breach] = []
        self.restored = False  # a release before 0.7.0 would read another value

    def __enter__(self) -> Self:
        self._token = _notices.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        _notices.reset(self._token)


_notices: ContextVar[Notices | None] = ContextVar("notices", default=None)


def notice(breach: Breach) -> None:
    if (notices := _notices.get()) is not None and not notices.breaches:
        notices.breaches.append(breach._replace(subject=breach.subject or notices.what))


def notice_restored() -> None:
    if (notices := _notices.get()) is not None:
        notices.restored = True

"""Decides what follows when a run breaches a rule: a strict run pauses, and any other logs it once and goes on.

The rules for values:
1. A value reads back, by its hint, equal and with the same classes. See differences.
2. Plain data that its hint turns into another class is validated once, and the outcome is stored. See Payloads.settle.
3. The reader's class has every field that was stored. See class_changes.
4. A call's arguments can be copied, and are the same on replay. See copies.

Invariant: a breach is found again at every replay until it is mended, so a retry alone never accepts one.
Invariant: a message names places and classes, and quotes no value.
"""

import asyncio
import logging
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple

from kvstore.runs.records import Entry, Run
from kvstore.workflows.engine.scheduler import CannotContinue, Scheduler
from kvstore.workflows.errors import PayloadError

LOGGED_MAX = 10_000

log = logging.getLogger("kvstore.workflows.worker")

Served = Mapping[tuple[str, int], tuple[str, ...]]  # the origins of a worker's workflows, by name and version


class Breach(NamedTuple):
    subject: str  # a place in the code, which is logged once for each remedy
    problem: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.subject} {self.problem}. {self.remedy}"


_logged: set[tuple[str, str]] = set()
_noticed: ContextVar[list[Breach] | None] = ContextVar("noticed breaches", default=None)


class Checks:
    """What the checks of one client or worker need to know or, if `run` is set, those of one execution."""

    lists = False  # every breach is wanted, although none pauses the run
    cancelled = False  # such a run is not strict, or one that a breach has paused could never compensate

    def __init__(
        self,
        strict: bool = False,
        served: Served | None = None,
        run: Run | None = None,
        entries: Mapping[str, Entry] | None = None,
    ) -> None:
        self.strict = strict
        self.served = served or {}
        self.run = run
        self.entries = {} if entries is None else entries  # the run's journal, which grows

    def __deepcopy__(self, memo: object) -> Checks:
        """A step may get `current()` as an argument, whose copy must not include the journal."""
        return self

    def report(self, breach: Breach, *, strict: bool = False) -> None:
        """`strict` is the option of a workflow that is being started. Without a run, it raises PayloadError."""
        if not (strict or self.strict):
            self.tolerate(breach)
        elif (replay := calling_run()) is not None:
            replay.refuse(f"{breach}. Then retry the run")
        else:
            raise (CannotContinue if self.run else PayloadError)(str(breach))

    def tolerate(self, breach: Breach) -> None:
        if (key := (breach.subject, breach.remedy)) not in _logged and len(_logged) < LOGGED_MAX:
            _logged.add(key)
            fields = {"run_id": self.run.id, "workflow": self.run.name} if self.run else None
            log.warning("%s. This is logged once; a strict workflow would stop here", breach, extra=fields)

    def arguments_differ(self, entry: Entry, checksums: Collection[int]) -> None:
        """For a call whose entry has none of the checksums of its present arguments."""
        self.report(
            Breach(
                f"{entry.kind} {entry.name!r}",
                f"at position {entry.position} has other arguments than when it ran",
                "Make ids, times and settings in steps, and guard a change of the code with patched() or a new version",
            )
        )


LENIENT = Checks()


class Sample:
    """Chooses the values that are checked outside strict runs: the 1st, 2nd, 4th and so on, and all after a breach."""

    def __init__(self) -> None:
        self.breached = False
        self._count = 0

    def takes(self, checks: Checks) -> bool:
        self._count += 1
        return checks.strict or checks.lists or self.breached or self._count.bit_count() == 1


def calling_run() -> Scheduler | None:
    """The run whose workflow code is calling, if any."""
    loop = asyncio._get_running_loop()
    return loop if isinstance(loop, Scheduler) else None


def notice(breach: Breach) -> None:
    """For code deep inside a reading, which does not know whose value it reads."""
    if (noticed := _noticed.get()) is None:
        LENIENT.tolerate(breach)
    else:
        noticed.append(breach)


@contextmanager
def noticing() -> Iterator[list[Breach]]:
    """Collects what the block passes to `notice`."""
    token = _noticed.set(noticed := list[Breach]())
    try:
        yield noticed
    finally:
        _noticed.reset(token)

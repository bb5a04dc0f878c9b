"""A rehearsal that shows what a run's code would have done next if its calls and tasks had succeeded.

Invariant: of the main task's own steps and children, only a chosen one has another outcome than it had in the run.
"""

import asyncio
import functools
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from kvstore.runs.records import Entry
from kvstore.runs.rules import DECISIONS
from kvstore.workflows.engine.rehearsal import Rehearsal
from kvstore.workflows.engine.replay import Replay
from kvstore.workflows.errors import WorkflowError, is_deliberate
from kvstore.workflows.values import payload

ROUNDS_MAX = 5  # of cancellations, for tasks that are nested or clean up
USES_MAX = 100_000  # of a stand-in, which could keep a loop going
CALLBACKS_MAX = 1_000  # and 20 for each task. Code may loop over tasks that end at once
_SUPPOSED = b"supposed"  # the value of an entry that the run does not have


class Supposition(Rehearsal):
    """Follows the journal up to the order `start`. From there on, a task that fails returns a stand-in instead.

    Invariant: the library neither copies, checks nor encodes values here, so only the code looks at a stand-in.
    """

    supposes = True

    def __init__(self, replay: Replay, entries: Mapping[str, Entry], start: int, *, answer: bool) -> None:
        known = {key: one for key, one in entries.items() if one.kind in DECISIONS or 0 < one.order <= start}
        super().__init__(replay.run, known, replay.payloads)
        self.watch = replay.watch
        self.seen = [one for one in known.values() if one.order]
        self.is_unclear = False  # the code has asked for a stand-in's class, or could not go on with one
        self.has_refused = False  # it has raised FailRun since it got one
        self.unawaited: set[str] | None = None  # the branches that had not ended when the main task went on
        self._real_branches = replay.branches_created()
        self._later = sorted((one for one in entries.values() if one.order > start), key=lambda one: one.order)
        self._stand_in = _StandIn(answer, self._note_unclear)
        self._has_diverged = False
        self._has_stood_in = False

    @property
    def has_looked(self) -> bool:
        """Whether the code has done more with a stand-in than pass it on."""
        return self.is_unclear or self._stand_in._uses > 0

    def play(self, body: Callable[[], Awaitable[bytes]], chosen: Entry | None) -> None:
        """The `chosen` step or child succeeds too."""
        with suppress(WorkflowError):
            self.start(functools.partial(self._watching, body))
            self._has_diverged, self.callbacks_max = True, CALLBACKS_MAX + 20 * len(self._real_branches)
            for entry in self._later:
                call = self.pending.get(entry.position)
                if call is None or (call.kind, call.name) != (entry.kind, entry.name) or self.returned:
                    continue
                if entry is chosen:
                    self._give(replace(entry, status="completed", value=_SUPPOSED, validated=b"", error=None))
                elif _is_kept(entry):
                    self._give(entry)
            # In a race, the code goes on without the tasks that have done work, if another ends first.
            self._end_tasks(spared={_outermost(one.position) for one in self.seen if one.kind in ("step", "child")})
            for _ in range(ROUNDS_MAX):
                self._end_tasks()

    def _give(self, entry: Entry) -> None:
        self.seen.append(replace(entry, order=self.order + 1, awaits=False))
        self.deliver(self.seen[-1])

    def _end_tasks(self, spared: Collection[str] = ()) -> None:
        for call in [one for one in self.pending.values() if one.kind == "now"]:
            self._give(Entry(call.position, call.kind, call.name, "completed", call.time))
        self._awaits = False
        with self.entered():
            for task in list(self.tasks):
                branch = _outermost(self._branches[task].prefix)
                if branch and branch in self._real_branches and branch not in spared:
                    task.cancel()
            self.run_ready()

    def note_registration(self) -> None:
        super().note_registration()
        self._note_main_task()

    def _note_main_task(self) -> None:
        if self._has_diverged and self.unawaited is None and not self._branch().prefix:
            self.unawaited = {self._branches[task].prefix for task in self.tasks} - {""}

    def _note_unclear(self) -> None:
        self.is_unclear = True
        self._note_main_task()

    def _stand(self) -> Any:
        self._has_stood_in = True
        return self._stand_in

    def receive(self, entry: Entry, read: Callable[[bytes], payload.Received]) -> Any:
        return self._stand() if entry.value is _SUPPOSED else super().receive(entry, read)

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        return super().create_task(self._succeeding(coro) if self._created else coro, **options)

    async def _succeeding(self, work: Awaitable[Any]) -> Any:
        try:
            return await work
        except (Exception, asyncio.CancelledError) as error:
            if not self._has_diverged:
                raise
            if isinstance(error, Exception) and self.has_looked and self.causes.bugs_in(error):
                self._note_unclear()
            return self._stand()

    async def _watching(self, body: Callable[[], Awaitable[bytes]]) -> bytes:
        try:
            return await body()
        except Exception as error:
            if self._has_stood_in and self.causes.bugs_in(error):
                self._note_unclear()
            elif self._has_stood_in and is_deliberate(error):
                self.has_refused = True
                self._note_main_task()
            raise

    def note_dropped(self, call: str, *, certain: bool = False) -> None:
        """A task that is cancelled before it begins drops the coroutine that `_succeeding` would have awaited."""


def _outermost(position: str) -> str:
    """The branch of the main task's own task that a call or branch is in, if any."""
    return position[: position.find(".") + 1]


def _is_kept(entry: Entry) -> bool:
    """A timer of the main task may be the timeout that has ended it."""
    if "." in entry.position:
        return entry.status != "cancelled"
    return entry.status == "completed" and entry.kind != "sleep"


@Mapping.register  # for the patterns of `match`
class _StandIn:
    """The result of a call that has none. Every part of it is itself, and every test of it gives `answer`."""

    __slots__ = ("_answer", "_on_class", "_uses")

    def __init__(self, answer: bool, on_class: Callable[[], None]) -> None:
        self._answer, self._on_class, self._uses = answer, on_class, 0

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """`isinstance` and `match` read this before they say no."""
        self._on_class()
        return _StandIn

    def __repr__(self) -> str:
        return "<no result: the worker is only looking for compensations>"

    def __format__(self, _: str) -> str:
        return repr(self)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return self._itself()

    def _itself(self, *_: object, **__: object) -> Any:
        self._uses += 1
        if self._uses > USES_MAX:
            raise RuntimeError("the code loops over a stand-in")
        return self

    def _test(self, *_: object) -> bool:
        return bool(self._itself()._answer)

    def __index__(self) -> int:
        return 1

    def __iter__(self) -> Iterator[Any]:
        return iter((self, self))  # a pair is what code most often unpacks

    __getitem__ = __call__ = __neg__ = __truediv__ = _itself
    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = _itself
    __bool__ = __eq__ = __lt__ = __le__ = __gt__ = __ge__ = __contains__ = _test
    __len__ = __index__
    __hash__ = object.__hash__

"""Pairs invocation and completion events into operations.

An outcome is OK, FAILED (not applied) or UNKNOWN. An UNKNOWN operation may take effect at any time after its
invocation, or never; its `ret` is NEVER. A missing completion means UNKNOWN. Events of non-integer processes (nemeses)
become annotations.

Invariant: A precedes B exactly when A's completion event comes before B's invocation event. `time` is only for display,
    because clocks disagree.
Invariant: a process has at most one open operation and emits nothing after an unknown outcome.
Invariant: values are hashable (lists become tuples), so that models can keep them in their state.
"""

from collections.abc import Hashable, Iterable
from dataclasses import dataclass, field
from enum import Enum

NEVER = 1 << 60
"""The return position of an operation that never returns; later than every event."""

Value = Hashable


class HistoryError(ValueError):
    """The text is not a valid history. `line` is 1-based, or 0 for the whole text."""

    def __init__(self, line: int, why: str) -> None:
        super().__init__(f"line {line}: {why}" if line else why)
        self.line = line
        self.why = why


class Outcome(Enum):
    OK = "ok"
    FAILED = "fail"
    UNKNOWN = "info"


@dataclass(slots=True)
class Event:
    """One history event, independent of the file format.

    `silent` marks a completion that carries no information. It is displayed as OK but constrains nothing.
    """

    line: int
    process: int | str
    type: str  # invoke, ok, fail, info
    f: str
    key: Value = None
    value: Value = None
    time: int | None = None  # ns since the start of the run
    error: str | None = None
    observed: tuple[Value, ...] | None = None
    """For a failed condition: () if the expectation was wrong, (v,) if the actual value v is also known."""
    silent: bool = False


@dataclass(slots=True)
class Operation:
    """A call and its outcome. `call` and `ret` are positions in the event order."""

    index: int  # position among the operations, by call
    process: int
    f: str
    key: Value
    input: Value
    output: Value
    outcome: Outcome
    call: int
    ret: int
    call_ns: int | None = None
    ret_ns: int | None = None
    error: str | None = None
    refused: tuple[Value, ...] | None = None
    """Event.observed of a failed conditional operation, which counts as an OK observation without effect."""
    silent: bool = False
    line: int = 0
    heard: int = NEVER  # position of the unknown-outcome event; for display only

    @property
    def known(self) -> bool:
        return self.outcome is Outcome.OK

    def weakened(self) -> Operation:
        """A copy with an unknown outcome. This keeps a valid history valid, but may also hide a violation."""
        return Operation(
            index=self.index,
            process=self.process,
            f=self.f,
            key=self.key,
            input=self.input,
            output=None,
            outcome=Outcome.UNKNOWN,
            call=self.call,
            ret=NEVER,
            call_ns=self.call_ns,
            ret_ns=self.ret_ns,
            line=self.line,
            heard=self.heard if self.ret == NEVER else self.ret,
        )


@dataclass(slots=True)
class Annotation:
    """A non-operation on the timeline, such as a fault and its healing. Positions are as in Operation."""

    process: str
    f: str
    value: Value
    begin: int
    end: int
    begin_ns: int | None = None
    end_ns: int | None = None


@dataclass(slots=True)
class History:
    operations: list[Operation] = field(default_factory=list)
    annotations: list[Annotation] = field(default_factory=list)
    events: int = 0  # number of events; every position is below this
    meta: dict[str, object] = field(default_factory=dict)  # from the file header: model, initial, seed, ...
    truncated: bool = False  # the last line is incomplete, as after a writer crash

    def functions(self) -> set[str]:
        return {operation.f for operation in self.operations}


def freeze(value: object) -> Value:
    """Make a JSON value hashable: lists become tuples, objects tuples of sorted pairs."""
    if isinstance(value, list | tuple):
        return tuple(freeze(one) for one in value)
    if isinstance(value, dict):
        return tuple(sorted((str(name), freeze(one)) for name, one in value.items()))
    assert isinstance(value, Hashable), value
    return value


class Pairing:
    """Pairs events into operations incrementally. Raises HistoryError if a process's events are inconsistent."""

    def __init__(self) -> None:
        self._history = History()
        self._open: dict[int, Operation] = {}
        self._gone: set[int] = set()  # processes whose last outcome is unknown
        self._faults: dict[tuple[str, str], Annotation] = {}

    def add(self, event: Event) -> None:
        position = self._history.events
        self._history.events += 1
        if isinstance(event.process, str):
            self._annotate(event, position)
        elif event.type == "invoke":
            self._invoke(event, event.process, position)
        else:
            self._complete(event, event.process, position)

    def finish(self) -> History:
        """Close the history: open operations become unknown, and open faults last to the end."""
        for fault in self._faults.values():
            fault.end = self._history.events
        return self._history

    def _invoke(self, event: Event, process: int, position: int) -> None:
        if process in self._open:
            raise HistoryError(event.line, f"process {process} invokes {event.f} while its last operation is open")
        if process in self._gone:
            raise HistoryError(event.line, f"process {process} continues after an unknown outcome")
        operation = Operation(
            index=len(self._history.operations),
            process=process,
            f=event.f,
            key=event.key,
            input=event.value,
            output=None,
            outcome=Outcome.UNKNOWN,
            call=position,
            ret=NEVER,
            call_ns=event.time,
            line=event.line,
        )
        self._history.operations.append(operation)
        self._open[process] = operation

    def _complete(self, event: Event, process: int, position: int) -> None:
        operation = self._open.pop(process, None)
        if operation is None:
            raise HistoryError(event.line, f"process {process} completes an operation that it never invoked")
        if operation.f != event.f:
            raise HistoryError(event.line, f"process {process} invoked {operation.f} and completes {event.f}")
        operation.ret_ns = event.time
        operation.error = event.error
        if event.type == "info":
            operation.heard = position
            self._gone.add(process)
            return
        operation.output = event.value
        operation.silent = event.silent
        operation.refused = event.observed
        observed = event.type == "ok" or event.observed is not None
        operation.outcome = Outcome.OK if observed else Outcome.FAILED
        operation.ret = position

    def _annotate(self, event: Event, position: int) -> None:
        """A nemesis `invoke` opens an interval that its next completion of the same f ends. Other events are points."""
        name = (str(event.process), event.f)
        open_fault = self._faults.pop(name, None)
        if open_fault is not None and event.type != "invoke":
            open_fault.end = position
            open_fault.end_ns = event.time
            return
        mark = Annotation(name[0], event.f, event.value, position, position, event.time, event.time)
        self._history.annotations.append(mark)
        if event.type == "invoke":
            mark.end_ns = None
            self._faults[name] = mark


def pair(events: Iterable[Event]) -> History:
    """Pair all events of a history."""
    pairing = Pairing()
    for event in events:
        pairing.add(event)
    return pairing.finish()

"""Partitions a history, checks each part within time and memory limits, and combines the results.

Invariant: the verdict is True only if every part has a legal order, and False only if some part has none. Otherwise it
    is unknown.
Invariant: the verdict does not depend on the order of the parts. Small parts go first, since one illegal part decides
    it.
"""

import time
from collections.abc import Hashable
from dataclasses import dataclass, field

from jepsen.checker.history import History, Operation, Outcome
from jepsen.checker.model import ILLEGAL, Bound, Model
from jepsen.checker.search import Answer, Limits, Result, Search

SECONDS_MAX = 300.0
MEMORY_BYTES_MAX = 4 << 30
"""Default limits of one check. The slowest recorded history needs 20 ms and a few MB."""


@dataclass(slots=True)
class Part:
    """The operations of one key (or all keys, if the model cannot be partitioned) and their result."""

    key: Hashable
    operations: list[Operation]
    result: Result | None = None  # None: skipped because another part decided the verdict

    @property
    def answer(self) -> Answer:
        return self.result.answer if self.result is not None else Answer.UNKNOWN


@dataclass(slots=True)
class Verdict:
    """The result of a check. `valid` is None if unknown. `parts` lists illegal parts first, then unknown ones."""

    valid: bool | None
    parts: list[Part]
    operations: int
    seconds: float
    model: Model
    why: str = ""
    notes: list[str] = field(default_factory=list)

    @property
    def illegal(self) -> list[Part]:
        return [part for part in self.parts if part.answer is Answer.ILLEGAL]

    def summary(self) -> dict[str, object]:
        """The final line of the command-line output."""
        valid: object = "unknown" if self.valid is None else self.valid
        return {"valid": valid, "ops": self.operations, "seconds": round(self.seconds, 6)}


def split(history: History, model: Model) -> list[Part]:
    """Partition the history, ordering parts by first operation and dropping definite failures."""
    parts: dict[Hashable, Part] = {}
    for operation in history.operations:
        if operation.outcome is not Outcome.FAILED:
            key = model.partition(operation)
            parts.setdefault(key, Part(key, [])).operations.append(operation)
    return list(parts.values())


def check(
    history: History,
    model: Model,
    *,
    seconds_max: float = SECONDS_MAX,
    memory_bytes_max: int = MEMORY_BYTES_MAX,
    every_part: bool = False,
) -> Verdict:
    """Check a history. `every_part` continues past an illegal part, for reports.

    Raises ModelError for an operation that the model does not support.
    """
    begin = time.monotonic()
    limits = Limits(deadline=begin + seconds_max, memory_bytes_max=memory_bytes_max)
    parts = split(history, model)
    for part in sorted(parts, key=lambda one: len(one.operations)):
        part.result = judge(model, part.operations, limits)
        if part.answer is Answer.ILLEGAL and not every_part:
            break
    worst = sorted(parts, key=lambda one: SEVERITY[one.answer])
    verdict = Verdict(
        valid=_valid([part.answer for part in parts]),
        parts=worst,
        operations=len(history.operations),
        seconds=time.monotonic() - begin,
        model=model,
    )
    if worst and worst[0].result is not None:
        verdict.why = worst[0].result.why
    return verdict


SEVERITY = {Answer.ILLEGAL: 0, Answer.UNKNOWN: 1, Answer.LEGAL: 2}


def judge(model: Model, operations: list[Operation], limits: Limits, *, trace: bool = False) -> Result:
    """Check one part. `trace` also keeps the longest partial orders, for display."""
    bound = model.bind(operations)
    if bound.impossible is not None:
        if not trace:
            return Result(Answer.ILLEGAL, why=_said(bound))
        bound = Bound(model, bound.operations)  # search anyway, to find the partial orders
    result = Search(bound, limits, trace=trace).run()
    if result.answer is Answer.LEGAL:
        _assert_legal(model, operations, result.order)
    return result


def _assert_legal(model: Model, operations: list[Operation], order: list[Operation]) -> None:
    """Recheck an order without the search's assumptions, to rule out a false pass."""
    originals = {one.index: one for one in operations}
    state = model.initial()
    latest_call = -1
    for one in order:
        original = originals.pop(one.index)
        assert original.ret > latest_call, "the order violates real time"
        latest_call = max(latest_call, original.call)
        state = model.step(state, original)
        assert state is not ILLEGAL, "a step of the order is illegal"
    assert not any(one.known and not one.silent for one in originals.values()), "a completed operation is missing"


def _said(bound: Bound) -> str:
    assert bound.impossible is not None
    one = bound.impossible.operation
    return f"{one.f} of process {one.process} (line {one.line}): {bound.impossible.why}"


def _valid(answers: list[Answer]) -> bool | None:
    if Answer.ILLEGAL in answers:
        return False
    return None if Answer.UNKNOWN in answers else True

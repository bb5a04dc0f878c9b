"""Reduces a non-linearizable history to a few contradicting operations.

Deleting arbitrary operations proves nothing: any read is illegal once its write is gone. Each reduction therefore only
removes constraints. It truncates the history, replaces a prefix with every state it could leave, drops an observation,
or makes a write's outcome unknown. These steps keep a valid history valid, so an invalid result implies an invalid
original.

Invariant: `core` is illegal both on its own and under any outcome of the other operations. Both are rechecked.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass, field

from jepsen.checker.history import NEVER, Operation
from jepsen.checker.linearizability import Part, judge
from jepsen.checker.model import ILLEGAL, Bound, Model, State, relevant
from jepsen.checker.search import Answer, Limits, Search

_spent = time.process_time
"""All limits here are CPU time, so that results do not depend on machine load."""
SECONDS_MAX = 10.0
"""Budget for shrinking one part. Small ones take 0.1 s."""
FOLLOW_SECONDS_MAX = 2.0
"""Budget for finding the longest orders. A search without hints may not finish, but usually finds them first."""
LATEST_MIN = 8
"""Initial number of results to keep; doubled on each attempt."""
STARTS_MAX = 16
"""Limit on the start states tried after dropping a prefix. Each needs its own search."""
STEP_SECONDS_MAX = 0.5
"""Budget for checking one reduction. On timeout the reduction is skipped, which keeps the result sound."""


@dataclass(slots=True)
class Counterexample:
    part: Part
    core: list[Operation] = field(default_factory=list)
    """The operations that contradict each other, in call order."""
    cut: int = NEVER  # the earliest return at which the history is illegal
    begin: int = 0  # operations that returned before this position are irrelevant, as is the state they left
    smallest: bool = False  # removing each core operation was tried within the budget
    longest: dict[int, list[Operation]] = field(default_factory=dict)
    """Operation index -> the longest partial linearization found that contains it."""
    best: list[Operation] = field(default_factory=list)
    """The longest partial linearization overall."""
    state: State = None  # after `best`
    edges: list[tuple[int, int, str, str]] = field(default_factory=list)
    """For a transaction cycle, its edges: (earlier index, later index, kind, reason)."""
    stuck: list[Operation] = field(default_factory=list)
    """Operations that must come next but are illegal in that state."""


def explain(model: Model, part: Part, seconds_max: float = SECONDS_MAX) -> Counterexample:
    """Build a counterexample for an illegal part."""
    assert part.answer is Answer.ILLEGAL
    found = Counterexample(part)
    begin = _spent()
    found.cut = _cut(model, part.operations, begin + seconds_max / 4)
    operations = upto(part.operations, found.cut)
    found.begin = _begin(model, operations, begin + seconds_max / 3)
    recent = since(operations, found.begin)
    _shrink(model.starts(recent) if found.begin else [model], recent, found, begin + seconds_max)
    _follow(model, operations, found, _spent() + min(FOLLOW_SECONDS_MAX, seconds_max))
    return found


def explain_all(model: Model, parts: Sequence[Part]) -> list[Counterexample]:
    """Explain illegal parts, smallest first, while time remains. At least one; they usually share a cause."""
    begin = _spent()
    found: list[Counterexample] = []
    for part in sorted(parts, key=lambda one: len(one.operations)):
        found.append(explain(model, part))
        if _spent() - begin > SECONDS_MAX:
            break
    return found


def upto(operations: Sequence[Operation], position: int) -> list[Operation]:
    """Truncate the history after a position. Operations still open get an unknown outcome."""
    return [one if one.ret <= position else one.weakened() for one in operations if one.call <= position]


def since(operations: Sequence[Operation], position: int) -> list[Operation]:
    """Drop operations that returned before a position. Those open at it may already have taken effect."""
    return [
        one if one.call >= position or one.ret == NEVER else one.weakened() for one in operations if one.ret >= position
    ]


def _illegal(models: Sequence[Model], operations: list[Operation], deadline: float) -> bool:
    """Whether the history is proven illegal under every model. An unknown result counts as False."""
    now = _spent()
    if now >= deadline:
        return False
    limits = Limits(deadline=min(deadline, now + STEP_SECONDS_MAX), clock=_spent)
    return all(judge(model, operations, limits).answer is Answer.ILLEGAL for model in models)


def _cut(model: Model, operations: list[Operation], deadline: float) -> int:
    """Find the earliest return at which the history is illegal. Every prefix of a valid history is valid."""
    returns = sorted(one.ret for one in operations if one.ret < NEVER)
    legal, illegal = 0, len(returns) - 1  # illegal at returns[illegal]; not known to be before returns[legal]
    while legal < illegal:
        middle = (legal + illegal) // 2
        if _illegal([model], upto(operations, returns[middle]), deadline):
            illegal = middle
        else:
            legal = middle + 1
    return returns[illegal]


def _begin(model: Model, operations: list[Operation], deadline: float) -> int:
    """Find the latest call from which the history is illegal for every start state; 0 if none is found.

    This is monotonic: a history that is illegal from one position is also illegal from every earlier one.
    """
    calls = sorted(one.call for one in operations if one.known)

    def illegal_from(place: int) -> bool | None:
        recent = since(operations, calls[place])
        starts = model.starts(recent)
        return _illegal(starts, recent, deadline) if 0 < len(starts) <= STARTS_MAX else None

    legal, span = len(calls), 1
    illegal = len(calls) - 1
    while (answer := illegal_from(illegal)) is False and illegal > 0:  # double from the end: short suffixes are cheap
        legal, span = illegal, 2 * span
        illegal = max(0, illegal - span)
    if not answer:
        return 0
    while legal - illegal > 1:
        middle = (legal + illegal) // 2
        if illegal_from(middle):
            illegal = middle
        else:
            legal = middle
    return calls[illegal]


def _shrink(models: Sequence[Model], operations: list[Operation], found: Counterexample, deadline: float) -> None:
    """Discard outcomes in ever smaller groups, observers first, keeping those that the violation needs."""
    wanted, current = _latest(models, operations, deadline)
    wanted.sort(key=lambda one: (not models[0].observer(one), one.call))
    size = max(1, len(wanted) // 2)
    while True:
        wanted, forgotten = _forget(models, current, wanted, size, deadline)
        if size == 1 and not forgotten:
            break
        size = max(1, min(size, len(wanted)) // 2)
        if _spent() >= deadline:
            break
    found.core = sorted(wanted, key=lambda one: one.call)
    found.smallest = _spent() < deadline
    limits = Limits(deadline=_spent() + 10 * STEP_SECONDS_MAX, clock=_spent)
    for model in models:
        assert judge(model, found.core, limits).answer is not Answer.LEGAL, "fewer operations cannot make it legal"


def _latest(
    models: Sequence[Model], operations: list[Operation], deadline: float
) -> tuple[list[Operation], dict[int, Operation]]:
    """Keep only the last results needed for the violation. A few usually suffice and are quick to check."""
    known = sorted((one for one in operations if one.known), key=lambda one: one.call)
    size = LATEST_MIN
    while size < len(known):
        current = {one.index: one.weakened() for one in operations}
        current |= {one.index: one for one in known[-size:]}
        if _illegal(models, list(current.values()), deadline):
            return known[-size:], current
        size *= 2
    return known, {one.index: one for one in operations}


def _forget(
    models: Sequence[Model], current: dict[int, Operation], wanted: list[Operation], size: int, deadline: float
) -> tuple[list[Operation], bool]:
    """Try discarding the outcomes of `wanted`, group by group. `current` is the history as weakened so far."""
    kept: list[Operation] = []
    for start in range(0, len(wanted), size):
        group = wanted[start : start + size]
        for one in group:
            current[one.index] = one.weakened()
        if not _illegal(models, list(current.values()), deadline):
            for one in group:
                current[one.index] = one
            kept += group
    return kept, len(kept) < len(wanted)


def _follow(model: Model, operations: list[Operation], found: Counterexample, deadline: float) -> None:
    """Search without pruning hints, so that partial orders extend as far as possible."""
    plain = Bound(model, relevant(model, operations))
    hinted = model.bind(operations)
    for bound, share in ((plain, 0.7), (hinted, 1.0)):
        if bound.impossible is not None:
            continue
        now = _spent()
        result = Search(bound, Limits(deadline=now + share * max(0.0, deadline - now), clock=_spent), trace=True).run()
        lengths = {id(order): _length(order) for order in (*result.longest.values(), *found.longest.values())}
        for index, order in result.longest.items():
            other = found.longest.get(index)
            if other is None or lengths[id(order)] > lengths[id(other)]:
                found.longest[index] = order
        if result.answer is Answer.ILLEGAL:
            break
    orders = {id(order): order for order in found.longest.values()}  # many operations share an order
    found.best = max(orders.values(), key=_length, default=[])
    found.state, found.stuck = _ending(model, operations, found.best)


def _length(order: list[Operation]) -> tuple[int, int]:
    """Rank an order by most completed operations, then by fewest others."""
    answered = sum(one.known for one in order)
    return answered, answered - len(order)


def _ending(model: Model, operations: list[Operation], order: list[Operation]) -> tuple[State, list[Operation]]:
    states = states_of(model, order)
    placed = {one.index for one in order}
    left = [one for one in relevant(model, operations) if one.index not in placed and one.known]
    first = min((one.ret for one in left), default=NEVER)
    state = states[-1] if states else model.initial()
    return state, [one for one in left if one.call < first and model.step(state, one) is ILLEGAL]


def states_of(model: Model, order: Sequence[Operation]) -> list[State]:
    """Return the state after each operation of a legal order."""
    states: list[State] = []
    state = model.initial()
    for one in order:
        state = model.step(state, one)
        assert state is not ILLEGAL
        states.append(state)
    return states

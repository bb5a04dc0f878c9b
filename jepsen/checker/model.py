"""The interface of a sequential specification.

A model needs `initial` and `step`, which returns the next state or ILLEGAL. Optional methods speed up the search:

    observer   the operation never changes the state: place it as soon as it is legal, or drop it if unknown
    absorbed   the operation can safely be placed as soon as it would leave the state unchanged
    eager      the operation can safely be placed as soon as it is legal, even if it changes the state
    effect     what `step` depends on besides the state; operations with equal effects are interchangeable
    partition  the part that an operation touches; parts are checked separately (P-compositionality)
    bind       preprocesses a part: merges indistinguishable states, drops irrelevant operations, narrows
               intervals and detects impossible results
    resets     the operation is always legal, and its resulting state does not depend on the previous one
    reachable  false if an observer cannot become legal from this state without a reset
    needs      the only state in which the operation is legal, or ANY
    recurs     false if the state cannot return once left; an operation that needs and changes it is then the
               only exit, and only observers and absorbed operations may leave it unchanged

Invariant: `step` is a pure function of (state, effect). States are hashable and immutable.
Invariant: an operation with an unknown outcome is legal only where it takes effect; otherwise it counts as absent.
Invariant: optional methods never change a verdict. Tests compare each model with brute force.
"""

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, replace

from jepsen.checker.history import NEVER, Operation

State = Hashable


class _Illegal:
    def __repr__(self) -> str:
        return "ILLEGAL"


ILLEGAL = _Illegal()
"""Returned by `step` if the operation's result is impossible in that state."""


class _Any:
    def __repr__(self) -> str:
        return "ANY"


ANY = _Any()
"""Returned by `needs` if the operation is, or may be, legal in several states."""


class ModelError(ValueError):
    """The model does not support an operation or its values."""

    def __init__(self, operation: Operation, why: str) -> None:
        super().__init__(f"line {operation.line}: {operation.f} {operation.input!r}: {why}")
        self.operation = operation


@dataclass(slots=True)
class Impossible:
    """An operation whose result no order can explain, found before the search, and the reason."""

    operation: Operation
    why: str


class Model:
    """Base class of all models. The module docstring gives each method's contract."""

    name = "?"
    promise = "linearizable"
    """The term for a valid history under this model."""
    functions: frozenset[str] = frozenset()
    """The supported operations, used to detect a file's model."""

    def initial(self) -> State:
        raise NotImplementedError

    def step(self, state: State, operation: Operation) -> State:
        raise NotImplementedError

    def observer(self, operation: Operation) -> bool:
        return False

    def absorbed(self, operation: Operation) -> bool:
        return False

    def eager(self, operation: Operation) -> bool:
        return False

    def effect(self, operation: Operation) -> Hashable:
        return (operation.f, operation.input, operation.output, operation.known, operation.refused)

    def partition(self, operation: Operation) -> Hashable:
        return operation.key

    def resets(self, operation: Operation) -> bool:
        return False

    def reachable(self, state: State, observer: Operation) -> bool:
        return True

    def needs(self, operation: Operation) -> State:
        return ANY

    def recurs(self, state: State) -> bool:
        return True

    def bind(self, operations: Sequence[Operation]) -> Bound:
        return Bound(self, relevant(self, operations))

    def starts(self, operations: Sequence[Operation]) -> list[Model]:
        """One model per start state that these operations can distinguish, covering any unknown prefix.

        Empty if unsupported. Used only for counterexamples.
        """
        return []

    def describe(self, state: State) -> str:
        """Format the state for display."""
        return "nil" if state is None else str(state)


@dataclass(slots=True)
class Bound:
    """A model and one part's operations in call order, prepared for the search.

    Invariant: the part has a legal order if and only if nothing is impossible and these operations have one.
    """

    model: Model
    operations: list[Operation]
    impossible: Impossible | None = None


def relevant(model: Model, operations: Sequence[Operation]) -> list[Operation]:
    """Drop operations that constrain nothing: silent completions and observers with unknown results."""
    return [one for one in operations if not one.silent and (one.ret < NEVER or one.known or not model.observer(one))]


ORDER_ROUNDS = 4
"""Rounds of Intervals.same_order. Each may enable more narrowing; none affects the verdict."""


class Intervals:
    """Narrows operation intervals using observed values, without excluding any legal order.

    If a value has only one possible writer, it precedes the reader in every order. Its return is then no later than the
    reader's, and the reader's call no earlier than its call. An unknown write that was read thus becomes known. With
    several possible writers, the reader still follows the earliest of their calls.
    """

    def __init__(self, operations: Sequence[Operation]) -> None:
        self._operations = operations
        self._call = {one.index: one.call for one in operations}
        self._ret = {one.index: one.ret for one in operations}
        self._changed = False

    def settle(self) -> bool:
        """Whether nothing changed since the last call, so that another round would be useless."""
        changed, self._changed = self._changed, False
        return not changed

    def before(self, first: Operation, then: Operation) -> None:
        """Record that `first` precedes `then` in every legal order."""
        self._earlier_ret(first, self._ret[then.index])
        self._later_call(then, self._call[first.index])

    def call(self, operation: Operation) -> int:
        return self._call[operation.index]

    def ret(self, operation: Operation) -> int:
        return self._ret[operation.index]

    def not_called_within(self, operation: Operation, begin: int, end: int) -> None:
        """The operation cannot take effect between two positions, so move a call in that span to its end."""
        if begin < self._call[operation.index] < end:
            self._later_call(operation, end)

    def not_returned_within(self, operation: Operation, begin: int, end: int) -> None:
        if begin < self._ret[operation.index] < end:
            self._earlier_ret(operation, begin)

    def after_one_of(self, makers: Sequence[Operation], reader: Operation) -> None:
        """Record that one of `makers`, given in call order, precedes the reader in every legal order."""
        if len(makers) == 1 or makers[1].call > self._ret[reader.index]:
            self.before(makers[0], reader)
        else:
            self._later_call(reader, makers[0].call)

    def same_order(self, pairs: Sequence[tuple[Operation, Operation]]) -> None:
        """Record that the pairs' first and second elements have the same order, and propagate constraints both ways."""
        for _ in range(ORDER_ROUNDS):
            self._follow([(one, other) for one, other in pairs])
            self._follow([(other, one) for one, other in pairs])
            if self.settle():
                break

    def _follow(self, pairs: list[tuple[Operation, Operation]]) -> None:
        """Order the second elements wherever the first elements do not overlap."""
        by_ret = sorted(pairs, key=lambda pair: self._ret[pair[0].index])
        by_call = sorted(pairs, key=lambda pair: self._call[pair[0].index])
        latest, place = -1, 0
        for first, second in by_call:  # order `second` after those of the pairs whose `first` precedes this one
            while place < len(by_ret) and self._ret[by_ret[place][0].index] < self._call[first.index]:
                latest = max(latest, self._call[by_ret[place][1].index])
                place += 1
            self._later_call(second, latest)
        earliest, place = NEVER, len(by_call) - 1
        for first, second in reversed(by_ret):  # order `second` before those of the pairs whose `first` follows
            while place >= 0 and self._call[by_call[place][0].index] > self._ret[first.index]:
                earliest = min(earliest, self._ret[by_call[place][1].index])
                place -= 1
            self._earlier_ret(second, earliest)

    def narrowed(self) -> list[Operation]:
        """Return the operations with their narrowed intervals, sorted by the new call positions."""
        result = [
            one
            if one.call == self._call[one.index] and one.ret == self._ret[one.index]
            else replace(one, call=self._call[one.index], ret=self._ret[one.index])
            for one in self._operations
        ]
        return sorted(result, key=lambda one: (one.call, one.index))

    def contradiction(self) -> Operation | None:
        """Find an operation that would have to take effect before its own call."""
        return next((one for one in self._operations if self._ret[one.index] < self._call[one.index]), None)

    def _earlier_ret(self, operation: Operation, ret: int) -> None:
        if self._ret[operation.index] > ret:
            self._ret[operation.index] = ret
            self._changed = True

    def _later_call(self, operation: Operation, call: int) -> None:
        if self._call[operation.index] < call:
            self._call[operation.index] = call
            self._changed = True

"""The checker's pruning never changes the verdict.

The search, including everything that a model's `bind` drops, merges and narrows, is compared with brute force on
thousands of tiny seeded histories per model. They are recorded from a simulated object with concurrent clients and lost
responses, and some have one result changed. Both verdicts must occur often, or the comparison proves nothing.
"""

import random
from collections import Counter

import pytest

from jepsen.checker.history import NEVER, History
from jepsen.checker.linearizability import check
from jepsen.checker.model import ILLEGAL, Model
from jepsen.checker.models import model_named
from jepsen.checker.search import Answer
from tests.jepsen.brute import READS, linearizable
from tests.jepsen.random_histories import (
    KINDS,
    made_up,
)

CASES = 700


@pytest.mark.parametrize("name", KINDS)
def test_the_search_agrees_with_trying_every_order(name: str) -> None:
    kind = KINDS[name]
    verdicts: Counter[bool] = Counter()
    for seed in range(CASES):
        history = made_up(kind, random.Random(f"{name} {seed}"))
        model = model_named(kind.model)
        expected = linearizable(model, history.operations)
        verdict = check(history, model)
        assert verdict.valid is expected, f"seed {seed}: {history.operations}"
        verdicts[expected] += 1
        if verdict.valid:
            _assert_orders_hold(model, history)
    assert min(verdicts[True], verdicts[False]) > CASES / 20, verdicts


def _assert_orders_hold(model: Model, history: History) -> None:
    """Assert that each reported linearization is legal in the plain model, respects real time and is complete."""
    for part in check(history, model).parts:
        assert part.result is not None and part.result.answer is Answer.LEGAL
        order = part.result.order
        state = model.initial()
        for one in order:
            state = model.step(state, history.operations[one.index])
            assert state is not ILLEGAL
        places = {one.index: place for place, one in enumerate(order)}
        must = [one for one in part.operations if one.known and not one.silent]
        assert all(one.index in places for one in must)
        for one in must:
            assert all(places[one.index] < places[other.index] for other in order if other.call > one.ret)


class Plain(Model):
    """Wraps a model's initial, step and partition, so that the search runs without the model's hints."""

    def __init__(self, model: Model) -> None:
        self.initial = model.initial  # type: ignore[method-assign]
        self.step = model.step  # type: ignore[method-assign]
        self.partition = model.partition  # type: ignore[method-assign]


@pytest.mark.parametrize("name", KINDS)
def test_the_hints_of_a_model_keep_the_verdict_of_longer_histories(name: str) -> None:
    """These histories are too long for brute force, so the oracle is the search without hints, verified above."""
    kind = KINDS[name]
    model = model_named(kind.model)
    verdicts: Counter[bool | None] = Counter()
    for seed in range(CASES // 10):
        history = made_up(kind, random.Random(f"long {name} {seed}"), calls=(10, 30), clients=(2, 7))
        _drop_lost_observers(history)
        expected = check(history, Plain(model), seconds_max=1.0).valid
        verdicts[expected] += 1
        if expected is not None:
            assert check(history, model).valid is expected, f"seed {seed}: {history.operations}"
    assert min(verdicts[True], verdicts[False]) > CASES / 200, verdicts
    assert verdicts[None] < CASES / 100, verdicts


def _drop_lost_observers(history: History) -> None:
    """Drop reads with an unknown outcome, because a plain model cannot mark them as uninformative."""
    history.operations = [one for one in history.operations if one.known or one.f not in READS]


def _widened(rng: random.Random, history: History) -> None:
    one = rng.choice(history.operations)
    one.call = max(-1, one.call - rng.randrange(4))
    one.ret = one.ret if one.ret == NEVER else one.ret + rng.randrange(4)


def _without_an_observer(rng: random.Random, history: History, model: Model) -> None:
    observers = [one for one in history.operations if one.known and model.observer(one)]
    if observers:
        history.operations.remove(rng.choice(observers))


def _with_a_lost_answer(rng: random.Random, history: History) -> None:
    known = [one for one in history.operations if one.known and one.f != "txn"]
    if known:
        place = history.operations.index(rng.choice(known))
        history.operations[place] = history.operations[place].weakened()


@pytest.mark.parametrize("name", KINDS)
def test_knowing_less_never_makes_a_valid_history_invalid(name: str) -> None:
    """Repeatedly widen an interval, drop an observer or make an outcome unknown."""
    kind = KINDS[name]
    model = model_named(kind.model)
    checked = 0
    for seed in range(CASES // 2):
        rng = random.Random(f"less {name} {seed}")
        history = made_up(kind, rng)
        if check(history, model).valid is not True:
            continue
        for _ in range(4):
            change = rng.randrange(3)
            if change == 0 and len(history.operations) > 1:
                _widened(rng, history)
            elif change == 1:
                _without_an_observer(rng, history, model)
            else:
                _with_a_lost_answer(rng, history)
            assert check(history, model).valid is True, f"seed {seed} after change {change}: {history.operations}"
            checked += 1
    assert checked > CASES / 4

"""The shrinker removes the unneeded parts of a failing plan in few runs, and a plan can be saved to a file.

A predicate decides which plans fail, in place of a simulation, so the smallest failing plan is known.
"""

from collections.abc import Callable

import pytest

from jepsen.commands.simulate import plan_of
from jepsen.sim.plan import Plan
from jepsen.sim.shrink import Shrinker
from tests.jepsen.simulations import result_of

SEED = 17


def whole_plan() -> Plan:
    plan = plan_of(SEED, ("register",), ("kill", "pause", "split", "flapping"))
    assert len(plan.strikes) > 3
    assert len(plan.steps) > 100
    return plan


def shrunk(fails: Callable[[Plan], bool], *, kind: str = "history") -> tuple[Plan, int]:
    """Return the smallest failing plan and the number of runs needed to find it."""
    shrinker = Shrinker(
        result_of(whole_plan(), fails=True),
        lambda plan: result_of(plan, fails=fails(plan), kind=kind),
        seconds_max=60.0,
    )
    found = shrinker.shrink()
    return found.result.plan, found.runs


def test_one_fault_and_two_operations_are_left_of_all() -> None:
    plan = whole_plan()
    strike, first, second = plan.strikes[2].number, plan.steps[3].number, plan.steps[40].number

    def fails(one: Plan) -> bool:
        numbers = {step.number for step in one.steps}
        return strike in {each.number for each in one.strikes} and {first, second} <= numbers

    smallest, runs = shrunk(fails)
    assert [one.number for one in smallest.strikes] == [strike]
    assert [one.number for one in smallest.steps] == [first, second]
    assert smallest.finals == plan.finals
    assert runs < 150


def test_shrinking_leaves_the_remaining_steps_unchanged() -> None:
    """An operation keeps its time and a fault its random generator, whatever else is removed."""
    plan = whole_plan()
    half = plan.keeping(strikes=plan.strikes[::2], steps=plan.steps[::2])
    assert set(half.strikes) <= set(plan.strikes)
    assert [plan.rng(f"strike {one.number}").random() for one in half.strikes] == [
        half.rng(f"strike {one.number}").random() for one in half.strikes
    ]
    assert all(one in plan.steps for one in half.steps)
    short = plan.until(plan.seconds / 2)
    assert 0 < len(short.steps) < len(plan.steps)
    assert all(one.at < short.seconds for one in (*short.steps, *short.strikes))


def test_another_failure_is_not_taken_for_this_one() -> None:
    smallest, _ = shrunk(lambda plan: True, kind="cluster")
    assert smallest == whole_plan()


def test_a_plan_is_read_as_it_was_written() -> None:
    plan = whole_plan()
    assert Plan.decode(plan.encode(problems=["?"])) == plan
    for broken in (b"", b"{}", b'{"simulation": 99}', b"[1]", plan.encode().replace(b'"share"', b'"x"')[:-40]):
        with pytest.raises(ValueError, match="simulation"):
            Plan.decode(broken)

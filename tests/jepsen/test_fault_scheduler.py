"""For any seed, every requested fault is injected before one repeats, and an impossible fault blocks no other."""

import random
from types import SimpleNamespace

import pytest

from jepsen.faults.scheduler import PACE_MIN, PAUSE_SECONDS, FaultScheduler
from jepsen.real.nemeses.base import Nemesis

KINDS = 12


def nemesis(name: str, seconds: tuple[float, float] = (1.0, 6.0), **more: bool) -> Nemesis:
    made = Nemesis(SimpleNamespace(cluster=None, rng=random.Random(name)))  # type: ignore[arg-type]
    made.name, made.seconds = name, seconds
    made.takes_nodes, made.alone = more.get("takes_nodes", False), more.get("alone", False)
    return made


def scheduler(seed: int, *, seconds: float = 1_000.0, slots: int = 2) -> FaultScheduler:
    nemeses = [nemesis(f"kind-{n}") for n in range(KINDS)]
    return FaultScheduler(nemeses, random.Random(seed), seconds=seconds, slots=slots, minority=1)


def play(one: FaultScheduler, strikes: int, cannot: str = "") -> list[str]:
    """Run the scheduler with all of its slots busy, and return the names of the injected faults."""
    done: list[str] = []
    held = [one.take() for _ in range(one.slots)]
    while len(done) < strikes:
        ended = held.pop(0)
        assert ended is not None
        had = one.strikes[ended.name]
        if ended.name == cannot:
            had.in_vain += 1
        else:
            had.struck += 1
            done.append(ended.name)
        one.put_back(ended, injected=ended.name != cannot)
        held.append(one.take())
    return done


@pytest.mark.parametrize("seed", range(20))
def test_all_strike_equally_often(seed: int) -> None:
    done = play(scheduler(seed), 3 * KINDS)
    assert len(set(done[: KINDS + 1])) >= KINDS - 1, "one may still be at work when the next round begins"
    assert all(done[: KINDS + 2].count(name) <= 2 for name in done)
    assert all(3 - 1 <= done.count(name) <= 3 + 1 for name in done)


@pytest.mark.parametrize("seed", range(5))
def test_an_impossible_fault_is_tried_and_blocks_no_other(seed: int) -> None:
    one = scheduler(seed)
    done = play(one, 3 * (KINDS - 1), cannot="kind-3")
    assert set(done) == set(one.strikes) - {"kind-3"}
    assert 4 <= one.strikes["kind-3"].in_vain <= 16


def test_the_seed_decides() -> None:
    assert play(scheduler(7), 40) == play(scheduler(7), 40)
    assert play(scheduler(7), 40) != play(scheduler(8), 40)


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize(("minority", "slots"), [(1, 2), (2, 3), (2, 2)])
def test_faults_take_at_most_a_minority_and_an_exclusive_fault_runs_alone_without_starving(
    seed: int, minority: int, slots: int
) -> None:
    takers = [nemesis(f"taker-{n}", takes_nodes=True) for n in range(6)]
    loners = [nemesis(f"loner-{n}", takes_nodes=True, alone=True) for n in range(2)]
    others = [nemesis(f"other-{n}") for n in range(8)]
    rng = random.Random(seed)
    one = FaultScheduler([*takers, *loners, *others], rng, seconds=1_000.0, slots=slots, minority=minority)
    held: list[Nemesis] = []
    for _ in range(200):
        if len(held) < slots and (picked := one.take()) is not None:
            held.append(picked)
        elif held:
            ended = held.pop(rng.randrange(len(held)))
            one.strikes[ended.name].struck += 1
            one.put_back(ended, injected=True)
        taking = [each for each in held if each.takes_nodes]
        assert len(taking) <= minority
        assert len(taking) <= 1 or not any(each.alone for each in taking)
    assert min(had.struck for had in one.strikes.values()) >= 4


def test_faults_that_an_earlier_run_missed_go_first() -> None:
    for seed in range(10):
        nemeses = [nemesis(f"kind-{n}") for n in range(KINDS)]
        first = {"kind-3", "kind-7", "kind-8"}
        one = FaultScheduler(nemeses, random.Random(seed), seconds=60.0, slots=1, minority=1, first=first)
        assert set(play(one, 3)) == first


def test_it_stays_first_until_it_has_struck() -> None:
    nemeses = [nemesis(f"kind-{n}", takes_nodes=n < 4) for n in range(KINDS)]
    for seed in range(20):
        one = FaultScheduler(nemeses, random.Random(seed), seconds=60.0, slots=1, minority=1, first={"kind-2"})
        picked = one.take()
        assert picked is not None
        assert picked.name == "kind-2"
        one.strikes["kind-2"].in_vain += 1
        one.put_back(picked, injected=False)
        others = [one.take() for _ in range(3)]  # the no-op fault sits out a few picks
        assert one.slots == 1
        assert picked not in others[:2]
        for other in others[:2]:
            assert other is not None
            one.put_back(other, injected=True)
        assert picked in (others[2], one.take()), "it is not the next one"


def test_an_active_fault_is_not_picked_again() -> None:
    one = FaultScheduler([nemesis("kill"), nemesis("pause")], random.Random(1), seconds=60.0, slots=5, minority=1)
    assert one.slots == 2
    first, second = one.take(), one.take()
    assert {first and first.name, second and second.name} == {"kill", "pause"}
    assert one.take() is None
    assert FaultScheduler([], random.Random(1), seconds=60.0, slots=2, minority=1).take() is None


@pytest.mark.parametrize(("seconds", "pace"), [(1_000.0, 1.0), (24.0, 0.5), (1.0, PACE_MIN)])
def test_faults_and_pauses_are_shorter_where_there_is_little_time(seconds: float, pace: float) -> None:
    one = scheduler(1, seconds=seconds)
    assert one.pace == pytest.approx(pace)
    fault = nemesis("kill", (2.0, 10.0))
    assert all(2.0 <= one.fault_seconds(fault) <= 2.0 + 8.0 * pace for _ in range(100))
    assert all(one.pause_seconds() <= PAUSE_SECONDS[1] * pace for _ in range(100))

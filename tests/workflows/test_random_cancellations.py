"""Random programs are cancelled at random points. KVSTORE_CANCELLATION_SEEDS=FIRST:END chooses other seeds."""

import functools
import hashlib
import os
import random

import pytest

from kvstore.runs.rules import GUARD
from kvstore.workflows import wait_signal, workflow
from tests.workflows import random_programs as programs
from tests.workflows.driver import driven
from tests.workflows.random_programs import cancellations, drive, outside_task, random_code

SEEDS = range(*map(int, os.environ.get("KVSTORE_CANCELLATION_SEEDS", "0:120").split(":")))
BATCHES = pytest.mark.parametrize("seeds", [SEEDS[at : at + 20] for at in range(0, len(SEEDS), 20)], ids=str)


@BATCHES
@pytest.mark.parametrize("shapes", [programs.ORDINARY, programs.SHIELDED], ids=["ordinary", "shielded"])
@outside_task
def test_a_run_ends_as_cancelled_exactly_if_it_was_and_replays_alike(shapes, seeds):
    for seed in seeds:
        code, results = cancellations(shapes, seed, hurry=10 if seed % 2 else 1)
        for result in results:
            ending = [name for name in result.names if name in ("unlock", "ship", "refund")]
            if "cancel" in result.names:
                assert (result.status, ending) == ("cancelled", ["unlock", "refund"]), seed
            else:
                assert (result.status, ending) == ("completed", ["unlock", "ship"]), seed
            programs.received.clear()
            assert drive(code, journal=result.journal) == result, seed
            completed = [one for one in result.journal.values() if (one.name, one.status) == ("work", "completed")]
            assert len(programs.received) == len(completed), seed
        assert "cancel" in results[1].names


@BATCHES
@outside_task
def test_cleanup_runs_to_its_end(seeds):
    finished = []

    async def cleanup(seed):
        try:
            await wait_signal("never")
        finally:
            await random_code(programs.SHIELDED, seed)
            finished.append(seed)

    for seed in seeds:
        assert drive(functools.partial(cleanup, seed), cancel_after=0).status == "cancelled"
    assert finished == list(seeds)


@BATCHES
@outside_task
def test_a_journal_without_a_guard_keeps_the_frozen_rules(seeds):
    for seed in seeds:
        code, results = cancellations(programs.ORDINARY, seed, frozen=True)
        for result in results:
            assert GUARD not in result.journal
            replayed = drive(code, journal=result.journal)
            if result.status != "hangs":
                assert (replayed.status, replayed.names) == (result.status, result.names), seed


@BATCHES
@outside_task
def test_a_journal_that_gave_steps_up_replays_alike(seeds):
    for seed in seeds:
        code, results = cancellations(programs.SHIELDED, seed, hurry=10, awaits=False)
        for result in results:
            assert drive(code, journal=result.journal) == result, seed


@outside_task
def test_every_python_writes_the_same_journals():
    """If a change of the programs or the driver alters the digest, it must alter it alike on all versions."""
    shapes = [*programs.PORTABLE, "shield"]
    results = [result for seed in range(30) for result in cancellations(shapes, seed, awaits=False)[1]]
    positions = repr([list(result.journal) for result in results])
    assert hashlib.sha256(positions.encode()).hexdigest()[:16] == "90e7565c9fe76203"


@pytest.mark.parametrize("seed", SEEDS[: len(SEEDS) // 5])
@driven
async def test_a_forced_cancellation_ends_any_run_and_it_compensates(driver, seed):
    @workflow
    async def stubborn():
        async def code():
            await random_code(programs.STUBBORN, seed, depth=3)
            await wait_signal("never")

        await programs.order(code)

    programs.done.clear()
    rng, run_id = random.Random(seed), await driver.start(stubborn)
    for _ in range(rng.randrange(1, 4)):
        await driver.execute(run_id, stubborn, once=True)
    await driver.cancel(run_id)
    while not {"cancel", "abandon"} & (await driver.journal(run_id)).keys():  # exhausted code is given up at once
        await driver.execute(run_id, stubborn, once=True)
    await driver.cancel(run_id, force=True)
    assert (await driver.execute(run_id, stubborn)).status == "cancelled"
    assert programs.done[-1] == "refund"
    assert "ship" not in programs.done

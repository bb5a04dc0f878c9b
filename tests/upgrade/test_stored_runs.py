"""A run that an earlier release has begun ends on this one with the result that its journal implies."""

import functools
import json
import subprocess
import sys

import msgspec
import pytest

from kvstore.runs.records import Entry
from kvstore.workflows import Workflows
from tests.upgrade import cancellation_program, hurried_program, validated_program, workflow_program
from tests.upgrade.libraries import both_libraries, former_python
from tests.upgrade.programs import RELEASE_0_3, RELEASE_0_4, RELEASE_0_5, each_release, environment_of
from tests.workflows import random_programs

pytestmark = pytest.mark.slow


@each_release(RELEASE_0_3)
async def test_runs_keep_their_results(release):
    program = workflow_program if release == RELEASE_0_3 else validated_program
    unexecuted = workflow_program.RESULTS_OF_0_3 if release == RELEASE_0_3 else validated_program.RESULTS
    halfway = unexecuted | ({"sent_whole": [50_000] * 2} if release == RELEASE_0_4 else {})  # 0.4 validated it twice
    async with both_libraries(release, program) as (_, old, new):
        await old("start", "finished", "halfway")
        await old("work", "finished", "halfway")
        await old("signal", "finished")
        assert await old("work", "finished") == {"finished": halfway}
        await old("start", "unexecuted")
        await new("work", "unexecuted")
        await new("signal", "halfway", "unexecuted")
        expected = {"finished": halfway, "halfway": halfway, "unexecuted": unexecuted}
        assert await new("work", *expected) == expected


@each_release(RELEASE_0_3)
async def test_a_fork_repeats_no_step_that_it_has_kept(release):
    async with both_libraries(release) as (kv, old, new):
        for command in ("start", "work", "signal"):
            await old(command, "source")
        *earlier, last = (await old("work", "source"))["source"]["ordinary"]
        await new("start", "fork")  # for the batch's other runs
        await Workflows(kv).delete("fork-ordinary", force=True)
        await Workflows(kv).fork("source-ordinary", from_step="failing_child", fork_id="fork-ordinary")
        assert (await new("work", "fork"))["fork"]["ordinary"] == [*earlier, last + 2]  # two of its three counts repeat


@each_release(RELEASE_0_3)
async def test_a_run_that_is_handling_its_cancellation_is_compensated(release):
    async with both_libraries(release, cancellation_program) as (kv, old, new):
        runs, batches = Workflows(kv), ("signalled", "stuck")
        for batch in batches:
            for command in ("start", "work", "cancel"):
                await old(command, batch)
            assert await old("work", batch) == {batch: {"handled": "waiting: None"}}
        await new("signal", "signalled")
        await runs.cancel("stuck-handled", force=True)
        for batch in batches:
            assert await new("work", batch) == {batch: {"handled": "cancelled: None"}}
            assert (await runs.describe(f"{batch}-handled")).timeline[-1].name == "refund"


@each_release(RELEASE_0_3)
async def test_a_step_that_was_given_up_stays_so(release):
    async with both_libraries(release, hurried_program) as (_, old, new):
        for command in ("start", "work", "signal"):
            await old(command, "a")
        assert await new("work", "a") == {"a": {"hurried": "timed out"}}


@each_release(RELEASE_0_5)
@pytest.mark.parametrize("python", [former_python, lambda: sys.executable], ids=["former", "current"])
@random_programs.outside_task
def test_the_journals_of_random_programs_replay(release, python):
    command = [python(), "-m", random_programs.__name__, "150"]
    output = subprocess.run(command, env=environment_of(release), capture_output=True, check=True, timeout=120).stdout
    finished = [one for one in map(json.loads, output.splitlines()) if one[1] != "hangs"]
    assert len(finished) > 400
    for seed, status, stored in finished:
        journal = msgspec.msgpack.decode(bytes.fromhex(stored), type=dict[str, Entry])
        code = functools.partial(random_programs.random_code, random_programs.ORDINARY, seed)
        assert random_programs.drive(code, journal=journal) == (status, journal), seed

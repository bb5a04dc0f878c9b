"""A run keeps the rules of the release that first cancelled one of its tasks."""

import asyncio
import functools
import json
import os
import subprocess
import sys

import msgspec
import pytest

from kvstore.runs.records import Entry
from kvstore.testing import LocalCluster
from kvstore.workflows import Workflows
from kvstore.workflows.engine.stops import CLOCK_ERROR_MS
from tests.upgrade import cancellation_program, workflow_program
from tests.upgrade.libraries import released_library
from tests.upgrade.programs import RELEASE_0_3, RELEASE_0_4, RELEASE_0_5, ROOT, VERSIONS, program_of
from tests.workflows import random_programs as programs

pytestmark = pytest.mark.slow


@programs.outside_task
def test_the_journals_of_random_programs_of_0_5_replay():
    environment = os.environ | program_of(RELEASE_0_5)
    environment["PYTHONPATH"] += f"{os.pathsep}{ROOT}"
    command = [sys.executable, "-m", programs.__name__, "150"]
    lines = subprocess.run(command, env=environment, capture_output=True, check=True, timeout=120).stdout.splitlines()
    finished = [one for one in map(json.loads, lines) if one[1] != "hangs"]
    assert len(finished) > 400
    for seed, status, stored in finished:
        journal = msgspec.msgpack.decode(bytes.fromhex(stored), type=dict[str, Entry])
        replayed = programs.drive(functools.partial(programs.random_code, programs.ORDINARY, seed), journal=journal)
        assert replayed == (status, journal), seed


@pytest.mark.parametrize("release", [RELEASE_0_3, RELEASE_0_4, RELEASE_0_5], ids=VERSIONS.get)
async def test_cancelled_runs_pass_between_releases_or_pause(release):
    async with (
        LocalCluster(1) as cluster,
        cluster.client() as kv,
        released_library(cluster.endpoints, release, VERSIONS[release], cancellation_program) as old,
    ):
        runs = Workflows(kv)

        async def new(command, *batches):
            return await workflow_program.perform(kv, command, batches, cancellation_program.WORKFLOWS)

        async def state(library, batch):
            return (await library("work", batch))[batch]["handled"]

        for batch, library in (("old", old), ("stuck", old), ("new", new)):
            await new("start", batch)
            await library("work", batch)
            await runs.cancel(f"{batch}-handled")
            assert await state(library, batch) == "waiting: None"

        await new("signal", "old")
        assert await state(new, "old") == "cancelled: None"

        await new("signal", "new")
        assert (await state(old, "new")).startswith(("paused", "needs"))
        await old("retry", "new")
        assert await state(new, "new") == "cancelled: None"

        await asyncio.sleep(CLOCK_ERROR_MS / 1000)
        await runs.cancel("stuck-handled")
        assert await state(new, "stuck") == "cancelled: None"
        for batch in ("old", "new", "stuck"):
            assert (await runs.describe(f"{batch}-handled")).timeline[-1].name == "refund"

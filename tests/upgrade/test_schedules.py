"""Workers of earlier releases on a keyspace that has stored schedules."""

import asyncio
import itertools

import pytest

from kvstore.runs.keys import parse_timed
from kvstore.testing import LocalCluster
from kvstore.workflows import Workflows
from kvstore.workflows.dispatching.head import Due
from kvstore.workflows.dispatching.schedules import Schedules
from kvstore.workflows.metrics import WorkerMetrics
from kvstore.workflows.values.payload import PLAIN
from tests.upgrade import scheduled_program
from tests.upgrade.libraries import released_library
from tests.upgrade.programs import RELEASE_0_3, RELEASE_0_4, RELEASE_0_5

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("commit", "version"), [(RELEASE_0_3, "0.3.0"), (RELEASE_0_4, "0.4.0"), (RELEASE_0_5, "0.5.0")]
)
async def test_released_workers_leave_schedules_alone_and_execute_their_runs(commit, version):
    async with (
        LocalCluster(1) as cluster,
        cluster.client() as kv,
        released_library(cluster.endpoints, commit, version, scheduled_program) as old,
    ):
        runs = Workflows(kv)

        async def stored():
            return {item.key: item.mod_revision async for item in kv.scan() if item.key.endswith(b"/every-second")}

        await runs.schedule("every-second", scheduled_program.greet, "Ada", cron="* * * * * *")
        before = await stored()
        await old("start", "one")
        assert await old("work", "one") == {"one": {"greet": "Hello, one-greet"}}
        assert (len(before), await stored()) == (3, before)

        await asyncio.sleep(1.1)
        (key,) = [key for key in before if b"/fire/" in key]
        schedules = Schedules(kv, {"greet": {1: scheduled_program.greet}}, WorkerMetrics(), PLAIN)
        await schedules.fire(Due(key, *parse_timed(key), b""))  # as a current worker does, without claiming the run
        run_id = (await runs.describe_schedule("every-second")).last_run
        async with asyncio.timeout(60):
            for batch in itertools.count():  # the released worker runs until each batch is done
                await old("start", str(batch))
                await old("work", str(batch))
                if (await runs.describe(run_id)).status == "completed":
                    break
        assert await runs.result(run_id) == "Hello, Ada"

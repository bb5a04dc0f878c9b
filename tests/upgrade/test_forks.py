"""Workers of earlier releases execute a fork without repeating the steps that it has kept."""

import pytest

from kvstore.testing import LocalCluster
from kvstore.workflows import Workflows
from tests.upgrade.libraries import released_library
from tests.upgrade.programs import RELEASE_0_3, RELEASE_0_4, RELEASE_0_5, VERSIONS
from tests.upgrade.workflow_program import perform

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("commit", [RELEASE_0_3, RELEASE_0_4, RELEASE_0_5], ids=VERSIONS.get)
async def test_a_fork_of_a_released_workers_run_is_executed_by_both(commit):
    async with (
        LocalCluster(1) as cluster,
        cluster.client() as kv,
        released_library(cluster.endpoints, commit, VERSIONS[commit]) as old,
    ):

        async def new(command, *batches):
            return await perform(kv, command, batches)

        for command in ("start", "work", "signal"):
            await old(command, "source")
        *earlier, last = (await old("work", "source"))["source"]["ordinary"]
        for batch, library, count in (("old", old, last + 2), ("new", new, last + 4)):  # two of its three counts repeat
            await Workflows(kv).fork("source-ordinary", from_step="failing_child", fork_id=f"{batch}-ordinary")
            await library("start", batch)  # the batch's other runs
            assert (await library("work", batch))[batch]["ordinary"] == [*earlier, count]

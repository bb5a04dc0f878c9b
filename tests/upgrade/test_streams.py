"""Earlier releases describe and finish a run that has streams, and their retention deletes those."""

import pytest

from kvstore.client import Put
from kvstore.runs.keys import RunKeys
from kvstore.runs.records import Chunk, Emitted, encode
from kvstore.testing import LocalCluster
from kvstore.workflows import Workflows
from tests.upgrade import stream_program
from tests.upgrade.libraries import released_library
from tests.upgrade.programs import RELEASE_0_3, RELEASE_0_4, RELEASE_0_5, VERSIONS
from tests.upgrade.workflow_program import perform

pytestmark = pytest.mark.slow
CHUNKS = 12_000  # more than one transaction deletes


@pytest.mark.parametrize("commit", [RELEASE_0_3, RELEASE_0_4, RELEASE_0_5], ids=VERSIONS.get)
async def test_a_released_worker_finishes_and_deletes_a_run_with_streams(commit):
    async with (
        LocalCluster(1) as cluster,
        cluster.client() as kv,
        released_library(cluster.endpoints, commit, VERSIONS[commit], stream_program) as old,
    ):
        keys = RunKeys(run_id := "a-streaming")
        for command in ("start", "work"):
            await perform(kv, command, ["a"], stream_program.WORKFLOWS)
        for start in range(1, CHUNKS, 500):
            positions = range(start, start + 500)
            await kv.txn(then=[Put(0, keys.chunk("long", at), encode(Chunk(at, [Emitted(b"\1")]))) for at in positions])
        values = Workflows(kv).stream(run_id, "out")
        assert await anext(values) == run_id
        with pytest.raises(TimeoutError):
            await anext(Workflows(kv).stream(run_id, "out", after=1, timeout=0.1))
        await old("signal", "a")
        assert await old("work", "a") == {"a": {"streaming": "went"}}
        assert [value async for value in values] == []

        async def deleted():
            batch = f"other{len(batches)}"  # its worker also applies the retention
            batches.append(batch)
            for command in ("start", "work"):
                await old(command, batch)
            return not (await kv.scan_page(prefix=keys.prefix, limit=1)).items

        batches = []
        await cluster.until(deleted, seconds=60)

"""A backup or a follower leaves a frozen node, but waits for a slow one."""

import asyncio
import socket

import pytest

from jepsen.sim.loop import simulated
from kvstore.backups.cluster.backup_scope import BackupScope
from kvstore.remote import freeze_watch
from kvstore.remote.freeze_watch import FreezeWatch
from kvstore.remote.rest import Rest
from kvstore.testing import LocalCluster


@pytest.mark.parametrize(
    ("nodes", "silent", "is_ended"),
    [("abc", "a", True), ("abc", "ab", True), ("abc", "", False), ("abc", "b", False), ("abc", "abc", False)],
)
@simulated
async def test_a_request_ends_only_if_its_node_is_silent_and_another_is_not(nodes, silent, is_ended):
    watch, now = FreezeWatch(), asyncio.get_running_loop().time

    async def answers(node):
        await asyncio.sleep(freeze_watch.PROBE_SECONDS if node in silent else 0.01)
        return node not in silent

    async def request():
        async with watch.waiting_for("a"):
            await asyncio.sleep(40)

    running, began = asyncio.create_task(watch.run(lambda: nodes, answers)), now()
    results = await asyncio.gather(request(), request(), return_exceptions=True)
    assert [isinstance(one, TimeoutError) for one in results] == [is_ended] * 2
    assert (now() - began < 6, watch.was_frozen("a"), watch.was_frozen("b")) == (is_ended, is_ended, False)
    await asyncio.sleep(freeze_watch.AVOID_SECONDS + 1)
    assert not watch.was_frozen("a")
    running.cancel()
    await asyncio.wait([running])


async def test_a_backup_finds_that_its_first_endpoint_is_frozen():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        frozen = f"http://127.0.0.1:{silent.getsockname()[1]}"
        async with (
            LocalCluster(nodes=1) as cluster,
            Rest((frozen, cluster.endpoints[0]), timeout=30) as rest,
            BackupScope(rest, ()) as scope,
        ):
            assert await scope.check()
            assert rest.freezes.was_frozen(frozen) and rest.endpoints[0] != frozen

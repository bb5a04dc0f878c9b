"""An older cluster is upgraded node by node under load, without a failed request.

New features start after the last node. The tests restart real processes of an older commit one at a time, and roll one
back while that is still allowed.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import aiohttp
import msgspec
import pytest

from kvstore import __version__
from kvstore.base.versions import OLDEST, SINCE, Feature
from kvstore.testing.checked_load import Load
from kvstore.testing.polling import until
from kvstore.testing.process_cluster import POLL_SECONDS, START_SECONDS_MAX, ProcessCluster
from tests.upgrade.clusters import check_protected, led_by, replace_program, risen, status
from tests.upgrade.programs import FORMAT_2, RELEASE_0_1, RELEASE_0_2, program_of

CLIENT_SECONDS = 5.0  # the client's default deadline: a slower request would have failed


async def create_keyspace(cluster: ProcessCluster, through: str) -> tuple[int, str]:
    """Request a new keyspace and return the HTTP status and response body."""
    url = f"http://{cluster[through].address}/v1/keyspaces/later"
    async with aiohttp.ClientSession() as http, http.put(url, json={}) as response:
        return response.status, await response.text()


async def restore(cluster: ProcessCluster, through: str, timeout_ms=2_000) -> tuple[int, str]:
    """Restore an empty batch, which writes a log entry that 0.1 cannot read.

    A shard that was just split or merged returns 409 STALE_ROUTE without applying anything, so retry as `kvctl` does.
    """
    url = f"http://{cluster[through].address}/v1/restore/default?timeout_ms={timeout_ms}"
    body = msgspec.msgpack.encode((b"", 1, []))
    async with aiohttp.ClientSession() as http, asyncio.timeout(START_SECONDS_MAX):
        while True:
            async with http.post(url, data=body) as response:
                said = await response.text()
            if response.status != 409:
                return response.status, said
            await asyncio.sleep(POLL_SECONDS)


@pytest.mark.slow
async def test_a_cluster_is_upgraded_node_by_node_under_load(tmp_path: Path) -> None:
    old = program_of(RELEASE_0_1)
    cluster = ProcessCluster(tmp_path)
    for node in cluster.nodes.values():
        node.surroundings = old
    async with cluster, cluster.client() as kv, Load(kv, pause=0.005) as load:
        assert (await status(cluster, "n1"))["version"] == OLDEST
        await cluster.keep_leaders()
        await replace_program(cluster, "n1", {})
        await replace_program(cluster, "n2", {})
        mixed = await status(cluster, "n2")
        assert (mixed["version"], mixed["cluster_version"]) == (__version__, OLDEST)
        for meta_leader in ("n3", "n2"):  # an old-version leader, which gets reports from newer nodes, then a new one
            await led_by(cluster, meta_leader, 1)
            await led_by(cluster, "n2", 2)
            code, said = await restore(cluster, "n2")
            assert (code, SINCE[Feature.RESTORE] in said) == (503, True), said
        await replace_program(cluster, "n1", old)  # rollback is possible until the last node is upgraded
        assert (await status(cluster, "n1"))["version"] == OLDEST
        await replace_program(cluster, "n1", {})
        code, said = await create_keyspace(cluster, "n1")
        assert code in (400, 503), said  # 400 from an old leader, which has no keyspaces, or 503 from a new one
        await replace_program(cluster, "n3", {})

        waited = await until(lambda: risen(cluster))
        code, said = await create_keyspace(cluster, "n2")
        assert code in (200, 201), said
        code, said = await restore(cluster, "n2")
        assert code == 200, said
        members = await cluster.get("n1", "/v1/members")
        await load.stop()
        await load.check()
        await check_protected(cluster)
        slowest = max(ended - begun for begun, ended in load.writes)
    print(
        f"risen after {waited:.1f} s; {len(load.writes)} writes, slowest {slowest:.2f} s; "
        f"with a deadline of 0.6 s: {len(load.outcomes.refused)} refused, {len(load.outcomes.unknown)} unknown"
    )
    assert not load.outcomes.errors, load.outcomes.errors[:3]
    assert slowest < CLIENT_SECONDS
    rows = members["members"] if isinstance(members, dict) else members
    assert {row["version"] for row in rows} == {__version__}


@pytest.mark.slow
@pytest.mark.parametrize("kill", [False, True], ids=["stopped", "killed"])
async def test_release_0_2_is_upgraded_node_by_node_under_load(tmp_path: Path, kill: bool) -> None:
    """Everything that 0.2 offers keeps working while the cluster runs both versions."""
    old = program_of(RELEASE_0_2)
    cluster = ProcessCluster(tmp_path)
    for node in cluster.nodes.values():
        node.surroundings = old
    async with cluster, cluster.client() as kv, Load(kv, pause=0.01) as load:
        await until(lambda: risen(cluster, "0.2.0"))
        await cluster.keep_leaders()
        for number, name in enumerate(cluster.nodes):
            await cluster.ask(name, "POST", "/v1/shards/2/split", {"at": f"increments-{number}"})
            await replace_program(cluster, name, {}, kill=kill)
            if number == 0:  # a node can be downgraded until the last one is upgraded
                await replace_program(cluster, name, old, kill=kill)
                await replace_program(cluster, name, {}, kill=kill)
            await cluster.ask(name, "POST", "/v1/shards/2/merge", {})
            assert (await create_keyspace(cluster, name))[0] in (200, 201)
            assert (await restore(cluster, name, timeout_ms=20_000))[0] == 200
        await until(lambda: risen(cluster))
        await load.stop()
        await load.check()
        await check_protected(cluster)
        assert load.writes
    assert not load.outcomes.errors, load.outcomes.errors[:3]
    assert max(ended - begun for begun, ended in load.writes) < CLIENT_SECONDS


@pytest.mark.slow
@pytest.mark.parametrize("commit", [RELEASE_0_1, FORMAT_2, RELEASE_0_2], ids=["format 1", "format 2", "format 3"])
async def test_every_directory_format_opens_whole(tmp_path: Path, commit: str) -> None:
    """A single node has no peer to repair it, so every key must come from the old files."""
    old = program_of(commit)
    expected = {b"key-%d" % number: b"v" * number for number in range(300)}
    for kill in (False, True):
        (folder := tmp_path / f"kill-{kill}").mkdir()
        cluster = ProcessCluster(folder, nodes=1)
        cluster["n1"].surroundings = old
        async with cluster, cluster.client() as kv:
            await kv.put_many(expected)
            await replace_program(cluster, "n1", {}, kill=kill)
            assert (await status(cluster, "n1"))["version"] == __version__
            assert {item.key: item.value async for item in kv.scan()} == expected
            await check_protected(cluster)
            assert {item.key: item.value async for item in kv.scan()} == expected

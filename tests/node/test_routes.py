"""Tests routes on real nodes: every node knows all routes and members, a change completes a long poll, and a client
keeps working after all of its initial endpoints are gone."""

import asyncio
from functools import partial
from typing import Any

import aiohttp

from kvstore.client import Client
from kvstore.testing import LocalCluster
from tests.node.members import _all_known, _replicas


async def get_routes(http: aiohttp.ClientSession, address: str, query: str = "") -> dict[str, Any]:
    async with http.get(f"http://{address}/v1/routes{query}") as response:
        assert response.status == 200, await response.text()
        answer: dict[str, Any] = await response.json()
        return answer


async def are_waiting(cluster: LocalCluster, *names: str) -> bool:
    """Whether each node holds a request that waits for a route change."""
    return all(cluster.nodes[name].admin._router._map._watchers for name in names)


async def test_every_node_knows_the_leader_and_all_members(cluster: LocalCluster) -> None:
    """This includes a node without replicas."""
    await cluster.add("n4")
    names = sorted(cluster.nodes)
    async with aiohttp.ClientSession() as http:

        async def agreed() -> bool:
            leader = await cluster.leader()
            answers = [await get_routes(http, cluster.address(name)) for name in names]
            return all(
                [shard["leader"] for shard in answer["shards"]] == [leader]
                and [node["name"] for node in answer["nodes"]] == names
                and len(answer["shards"][0]["replicas"]) == 3
                for answer in answers
            )

        await cluster.until(agreed)
        versions = {name: (await get_routes(http, cluster.address(name)))["version"] for name in names}
        assert len(set(versions.values())) == 4
        waiting = get_routes(http, cluster.address("n1"), f"?version={versions['n1']}&wait_ms=30000")
        reported, _ = await asyncio.gather(waiting, cluster.stop("n4"))
        assert [node["name"] for node in reported["nodes"]] == ["n1", "n2", "n3"]


async def test_a_new_leader_ends_the_waiting_on_every_node(cluster: LocalCluster) -> None:
    """Nodes with a replica learn of the new leader through Raft, the others through gossip."""
    await cluster.add("n4")
    await _all_known(cluster)
    leader = await cluster.leader()
    target = next(name for name in ("n1", "n2", "n3") if name != leader)
    async with aiohttp.ClientSession() as http:

        async def wait_for(name: str) -> None:
            """Wait until this node reports the target as the leader."""
            address = cluster.address(name)
            answer = await get_routes(http, address)
            while [shard["leader"] for shard in answer["shards"]] != [target]:
                answer = await get_routes(http, address, f"?version={answer['version']}&wait_ms=20000")

        waiting = [asyncio.ensure_future(wait_for(name)) for name in cluster.nodes]
        async with asyncio.timeout(25):  # less than wait_ms
            await cluster.until(partial(are_waiting, cluster, *cluster.nodes))
            await cluster.nodes[leader].admin.transfer(2, target)
            await asyncio.gather(*waiting)


async def test_a_stopping_node_does_not_wait_for_its_long_polls(cluster: LocalCluster) -> None:
    async with aiohttp.ClientSession() as http:
        address = cluster.address("n2")
        version = (await get_routes(http, address))["version"]
        waiting = asyncio.ensure_future(get_routes(http, address, f"?version={version}&wait_ms=30000"))

        async def arrived() -> bool:
            return waiting.done() or await are_waiting(cluster, "n2")

        await cluster.until(arrived)
        async with asyncio.timeout(20):
            await cluster.stop("n2")
            await waiting


async def test_the_client_outlives_all_the_nodes_that_it_was_started_with(cluster: LocalCluster) -> None:
    written = 0
    async with Client([cluster.address("n1")], timeout=20.0) as kv:

        async def write() -> None:
            nonlocal written
            while True:
                await kv.put("count", str(written + 1))
                written += 1
                await asyncio.sleep(0.01)

        writing = asyncio.ensure_future(write())
        for number in (1, 2, 3):
            gone, new = f"n{number}", f"n{number + 3}"
            await cluster.add(new)

            async def known(name: str = new) -> bool:
                rows = await cluster.nodes[name].admin.members()
                return {row["name"] for row in rows if row["state"] == "alive"} == set(cluster.nodes)

            await cluster.until(known)

            async def client_knows(name: str = new) -> bool:
                return cluster.address(name) in [link.address for link in kv._opened().dispatcher.nodes]

            await cluster.until(client_knows)
            await cluster.kill(gone)
            await cluster.nodes[new].admin.remove_node(gone)

            async def replaced() -> bool:
                return all(_replicas(cluster, shard) == set(cluster.nodes) for shard in (1, 2))

            await cluster.until(replaced)
            assert not writing.done(), writing.exception()
        assert set(cluster.nodes) == {"n4", "n5", "n6"}
        before = written

        async def more() -> bool:
            return written > before + 20

        await cluster.until(more)
        writing.cancel()
        await asyncio.wait((writing,))
        assert int(await kv.get("count") or 0) - written in (0, 1), "one may have been in progress"

"""Merges shards of real nodes under load: clients see no errors or lost writes, and scans stay complete and ordered.

As in test_split, writers record acknowledged writes while a reader scans repeatedly. Splits, and merges that undo them,
are requested through the REST API of any node.
"""

import asyncio
from typing import Any

import aiohttp
import pytest

from kvstore.client import Client
from kvstore.server.admin import merges as merge_admin
from kvstore.testing import LocalCluster
from tests.node.serving import running, url
from tests.node.split_load import KEYS, WRITERS, Load, _holds, key_of
from tests.node.split_load import ask as ask_split

CUTS = (60, 120, 180, 240)


async def ask(http: aiohttp.ClientSession, cluster: LocalCluster, name: str, shard: int, **body: int) -> Any:
    async with http.post(url(cluster, name, f"/v1/shards/{shard}/merge"), json=body) as response:
        return response.status, await response.json()


async def test_merges_under_load() -> None:
    async with running() as (cluster, http), cluster.client() as client:
        names = list(cluster.nodes)
        load = Load(client)
        async with asyncio.TaskGroup() as group:
            for writer in range(WRITERS):
                group.create_task(load.write(writer))
            await cluster.until(_holds(lambda: len(load.written) == KEYS))
            group.create_task(load.scan())
            for turn in range(3):
                shard = 2
                for at in CUTS:
                    status, answer = await ask_split(http, cluster, names[turn], shard, at=key_of(at))
                    assert status == 200, answer
                    shard = answer["child"]
                await asyncio.sleep(0.1)
                while len(routes := sorted(await client.routes(), key=lambda one: one.start)) > 1:
                    place = (len(routes) + turn) % (len(routes) - 1)
                    target, source = routes[place], routes[place + 1]
                    status, answer = await ask(http, cluster, names[len(routes) % 3], target.id, absorb=source.id)
                    if status == 200:
                        assert answer == {"shard": target.id, "absorbed": source.id}
                    else:  # the node or the client has not seen the previous merge yet
                        assert answer["code"] in ("CONFLICT", "NOT_FOUND", "UNAVAILABLE"), answer
                        await asyncio.sleep(0.05)
            scans = load.scans
            await cluster.until(_holds(lambda: load.scans > scans + 1))
            load.stopped = True
        (whole,) = await client.routes()
        assert (whole.id, whole.start, whole.end) == (2, b"", b"")
        found = {item.key.decode(): int(item.value) async for item in client.scan()}
        assert found == load.written
        for node in cluster.nodes.values():
            await cluster.until(_holds(lambda node=node: [row["id"] for row in node.admin.shards()] == [1, 2]))
            assert node.metrics.merges == 3 * len(CUTS)


async def test_a_refused_merge_gives_its_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running() as (cluster, http), cluster.client() as client:
        await client.put_many([(key_of(number), b"v") for number in range(10)])
        status, answer = await ask(http, cluster, "n1", 2)
        assert (status, answer["code"]) == (400, "INVALID")
        assert "the last of its keyspace" in answer["detail"]
        status, answer = await ask(http, cluster, "n1", 77)
        assert (status, answer["code"]) == (404, "NOT_FOUND")
        status, answer = await ask_split(http, cluster, "n1", 2, at=key_of(5))
        child = answer["child"]
        status, answer = await ask(http, cluster, "n2", 2, absorb=child + 1)
        assert answer["code"] == "CONFLICT"
        status, answer = await ask(http, cluster, "n2", 1)
        assert answer["code"] == "INVALID", "the shard of the cluster's own records has no neighbour"
        with monkeypatch.context() as patch:
            patch.setattr(merge_admin, "REMEMBERED_MAX", 1)
            status, answer = await ask(http, cluster, "n3", 2, absorb=child)
        assert answer["code"] == "CONFLICT"
        assert "too many for a merge" in answer["detail"]
        status, answer = await ask(http, cluster, "n3", 2, absorb=child)
        assert status == 200, answer
        # Retry as if the reply was lost. A node that has not seen the merge replies the same; others report a conflict.
        status, answer = await ask(http, cluster, "n3", 2, absorb=child)
        assert answer == {"shard": 2, "absorbed": child} or answer["code"] == "CONFLICT", answer


async def test_small_neighbours_are_merged_by_themselves_wherever_they_are() -> None:
    """Shards scattered over four nodes are colocated before they merge, and no client request fails."""
    async with running(nodes=4) as (cluster, http), cluster.client() as client:
        load = Load(client)
        async with asyncio.TaskGroup() as group:
            for writer in range(WRITERS):
                group.create_task(load.write(writer))
            await cluster.until(_holds(lambda: len(load.written) == KEYS))
            group.create_task(load.scan())
            shard = 2
            for at in CUTS:
                status, answer = await ask_split(http, cluster, "n1", shard, at=key_of(at))
                assert status == 200, answer
                shard = answer["child"]
            placement = next(node.admin.placement for node in cluster.nodes.values() if node.multiraft.leads(1))
            await placement.scatter([], "default")
            homes = [{one[0] for one in route.replicas} for route in await client.routes()]
            await placement.set_settings({"merge_after_seconds": 0, "split_load": 1_000_000_000, "rest_seconds": 0})
            await cluster.until(lambda: _is_whole(client), seconds=60)
            load.stopped = True
        assert len(homes) == len(CUTS) + 1
        found = {item.key.decode(): int(item.value) async for item in client.scan()}
        assert found == load.written
        done = [row for row in await placement.operators() if row["kind"] == "merge" and row["state"] == "done"]
        assert len(done) == len(CUTS)


async def test_neighbours_on_different_nodes_are_merged_on_request() -> None:
    async with running(nodes=4) as (cluster, http), cluster.client() as client:
        await client.put_many([(key_of(number), b"v") for number in range(10)])
        placement = next(node.admin.placement for node in cluster.nodes.values() if node.multiraft.leads(1))
        await placement.set_settings({"rebalance": False})
        status, answer = await ask_split(http, cluster, "n1", 2, at=key_of(5))
        assert status == 200, answer
        child = answer["child"]

        def homes(shard: int) -> set[str]:
            for node in cluster.nodes.values():
                for row in node.admin.shards():
                    if row["id"] == shard and row["leader"] == node.name:
                        return {one["node"] for one in row["replicas"]}
            return set()

        await cluster.until(_holds(lambda: len(homes(child)) == 3))
        (spare,) = set(cluster.nodes) - homes(child)
        await cluster.nodes["n1"].admin.add_replica(child, spare)
        await cluster.until(_holds(lambda: len(homes(child)) == 3 and homes(child) != homes(2)))
        status, answer = await ask(http, cluster, "n2", 2, absorb=child)
        assert (status, answer) == (200, {"shard": 2, "absorbed": child})
        assert "merge" in [row["kind"] for row in await placement.operators() if row["shard"] == child]
        assert len([item async for item in client.scan()]) == 10


async def _is_whole(client: Client) -> bool:
    return len(await client.routes()) == 1

"""Keyspaces on real nodes can be created through any node, are usable at once, are isolated, and survive restarts.

Uses clients of two keyspaces, REST requests to nodes other than the creator, and nodes that are down during creation.
"""

import asyncio

import pytest

from kvstore.base.errors import Conflict, LeaseNotFound, NotFound
from kvstore.base.ids import META_SHARD
from kvstore.client import Client
from kvstore.testing import LocalCluster
from tests.node.keyspaces import admin_of, create, rows_of
from tests.node.serving import running, url


async def test_a_keyspace_is_used_at_once_through_any_node_and_kept_apart() -> None:
    async with running() as (cluster, http), cluster.client() as default:
        made = await create(cluster, "orders", through="n2")
        assert made == {"name": "orders", "number": 2, "replication_factor": 3, "created": True}
        again = await create(cluster, "orders", through="n3")
        assert again == made | {"created": False}
        await default.put("k", b"default")
        async with Client(cluster.endpoints, keyspace="orders") as orders:
            assert await orders.get("k") is None
            await orders.put("k", b"orders")
            assert await default.get("k") == b"default"
            assert [item.value async for item in orders.scan()] == [b"orders"]
            assert [item.value async for item in default.scan()] == [b"default"]
        for name in cluster.nodes:
            async with http.get(url(cluster, name, "/v1/kv/orders/k")) as response:
                assert (response.status, await response.read()) == (200, b"orders")
            async with http.get(url(cluster, name, "/v1/keyspaces")) as response:
                assert [row["name"] for row in await response.json()] == ["default", "orders"]
        async with http.get(url(cluster, "n1", "/v1/kv/nowhere/k")) as response:
            assert response.status == 404
        (row,) = rows_of(cluster, "orders").values()
        assert {place["node"] for place in row["replicas"]} == set(cluster.nodes)
        assert (row["start"], row["end"]) == ("", "")


async def test_transactions_snapshots_and_leases_stay_within_their_keyspace():
    async with running() as (cluster, _), cluster.client() as default:
        await create(cluster, "orders", through="n1")
        lease = await default.grant_lease(600)
        await default.put("k", b"default", lease=lease)
        async with cluster.client(keyspace="orders") as orders:
            assert await orders.transact(lambda txn: txn.get("k")) is None
            async with orders.snapshot() as view:
                assert await view.get("k") is None
            with pytest.raises(LeaseNotFound):
                await orders.put("k", b"orders", lease=lease)
            await orders.revoke_lease(lease)
        assert await default.get("k") == b"default"


async def test_a_node_without_the_record_knows_it_at_once_and_one_that_comes_later_soon() -> None:
    async with LocalCluster(nodes=4) as cluster:
        await create(cluster, "orders")
        outside = [name for name, node in cluster.nodes.items() if META_SHARD not in node.multiraft.core.replicas]
        assert outside
        async with Client([cluster.address(outside[0])], keyspace="orders") as orders:
            await orders.put("k", b"v")
        late = await cluster.add("n5")

        async def known() -> bool:
            return "orders" in late.admin.known_keyspaces.numbers()

        await cluster.until(known)
        async with Client([late.address], keyspace="orders") as orders:
            assert await orders.get("k") == b"v"


async def test_a_keyspace_that_is_created_many_times_at_once_is_one() -> None:
    async with LocalCluster(nodes=3) as cluster:
        made = await asyncio.gather(*(create(cluster, "one", through=f"n{1 + n % 3}") for n in range(6)))
        made += await asyncio.gather(*(create(cluster, f"k{n % 4}") for n in range(8)))
        assert len({row["number"] for row in made}) == 5
        assert len({(row["name"], row["number"]) for row in made}) == 5
        assert sum(row["created"] for row in made) <= 5
        shards = [row for name in ("one", "k0", "k1", "k2", "k3") for row in rows_of(cluster, name)]
        assert len(set(shards)) == len(shards)


async def test_each_keyspace_has_a_replication_factor_of_its_own() -> None:
    async with LocalCluster(nodes=3) as cluster, cluster.client() as default:
        await create(cluster, "cache", 1)
        with pytest.raises(Conflict):
            await admin_of(cluster).keyspaces.create("cache", 2)
        async with Client(cluster.endpoints, keyspace="cache") as cache:
            await cache.put_many([(f"k{number}", b"v") for number in range(100)])
            (row,) = rows_of(cluster, "cache").values()
            assert len(row["replicas"]) == 1
            await admin_of(cluster).placement.set_settings({"replication_factor/cache": 3})

            async def grown() -> bool:
                """Whether all replicas have left joint consensus.

                Until then, every commit and election still needs the original replica.
                """
                (row,) = rows_of(cluster, "cache").values()
                replicas = [node.multiraft.core.replicas.get(row["id"]) for node in cluster.nodes.values()]
                known = [one is not None and not one.raw.conf_state.voters_outgoing for one in replicas]
                return all(known) and [place["role"] for place in row["replicas"]] == ["voter"] * 3

            await cluster.until(grown)
            (other,) = rows_of(cluster, "default").values()
            assert len(other["replicas"]) == 3
            settings = {row["name"]: row["value"] for row in (await admin_of(cluster).placement.settings())["settings"]}
            assert settings["replication_factor/cache"] == 3
            await cluster.kill(row["leader"])
            assert len([item async for item in cache.scan(timeout=20)]) == 100
        await default.put("k", b"v", timeout=20)


async def test_it_is_there_after_a_restart_of_all_and_split_and_named() -> None:
    async with LocalCluster(nodes=3) as cluster:
        await create(cluster, "orders")
        async with Client(cluster.endpoints, keyspace="orders") as orders:
            await orders.put_many([(f"k{number:03d}", b"v") for number in range(100)])
        (shard,) = rows_of(cluster, "orders")
        await admin_of(cluster).split(shard, b"k050")
        for name in list(cluster.nodes):
            await cluster.kill(name)
        await asyncio.gather(*(cluster.start(name) for name in ("n1", "n2", "n3")))
        async with Client(cluster.endpoints, keyspace="orders") as orders:
            assert len([item async for item in orders.scan(timeout=20)]) == 100
        assert len(rows_of(cluster, "orders")) == 2
        assert (await create(cluster, "orders"))["created"] is False
        assert (await create(cluster, "next"))["number"] == 3


async def test_a_founder_that_is_down_comes_later() -> None:
    """The other two nodes form a majority. The node that was down gets its replica when it returns."""
    async with LocalCluster(nodes=3) as cluster:
        await create(cluster, "first")
        driver = await cluster.leader(1)
        down = next(name for name in cluster.nodes if name != driver)
        await cluster.kill(down)
        await create(cluster, "orders")  # gossip has not declared the node dead, so it gets an initial replica
        async with Client(cluster.endpoints, keyspace="orders") as orders:
            await orders.put("k", b"v", timeout=20)
        await cluster.start(down)

        async def caught_up() -> bool:
            found = rows_of(cluster, "orders").values()
            held = [
                shard for shard, one in cluster.nodes[down].multiraft.core.replicas.items() if one.state is not None
            ]
            return [len(row["replicas"]) for row in found] == [3] and set(rows_of(cluster, "orders")) <= set(held)

        await cluster.until(caught_up)


async def test_the_driver_notifies_founders_that_missed_the_request(monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulates a creator that dies right after writing the keyspace record."""
    async with LocalCluster(nodes=3) as cluster:
        await create(cluster, "first")
        leader = await cluster.leader(1)
        keyspaces = cluster.nodes[leader].admin.keyspaces

        async def nobody(_: object) -> None:
            return None

        monkeypatch.setattr(keyspaces, "_ensure_bootstrapped", nobody)
        made = await create(cluster, "orders", through=leader)
        assert made["created"]

        async def led() -> bool:
            return bool(rows_of(cluster, "orders"))

        await cluster.until(led)
        with pytest.raises(NotFound):
            await cluster.nodes["n1"].admin.keyspaces.find("nowhere")


async def test_names_that_are_not_possible() -> None:
    async with running() as (cluster, http):
        for name, body in (("-x", b"{}"), ("x" * 64, b"{}"), ("x", b'{"replication_factor": 0}'), ("x", b"[]")):
            async with http.put(url(cluster, "n1", f"/v1/keyspaces/{name}"), data=body) as response:
                assert response.status == 400, (name, await response.text())
        async with http.put(url(cluster, "n1", "/v1/keyspaces/default")) as response:
            assert (await response.json())["created"] is False

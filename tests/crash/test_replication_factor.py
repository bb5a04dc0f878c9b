"""Changes a keyspace's replication factor under write load: from three to five, back to three, and to one.

No acknowledged write may be lost and no client may see an error. Every shard must reach each factor, five replicas must
tolerate two simultaneous node failures, and another keyspace must keep its own factor throughout. Uses five processes,
a keyspace with several shards, and writers that record acknowledged writes.
"""

from pathlib import Path
from typing import Any

import pytest

from kvstore.testing.polling import until
from kvstore.testing.process_cluster import ProcessCluster
from tests.crash.checked_load import Load

CUTS = ("count-2", "increments", "unique-1", "unique-2")


async def set_factor(cluster: ProcessCluster, factor: int) -> None:
    answer = await cluster.ask("n1", "PATCH", "/v1/settings", {"replication_factor/default": factor})
    assert {row["name"]: row["value"] for row in answer["settings"]}["replication_factor/default"] == factor


async def voters(cluster: ProcessCluster, keyspace: str = "default") -> dict[int, list[str]]:
    """Return the voters of each of the keyspace's shards according to its leader, or [] during a membership change."""
    found: dict[int, list[str]] = {}
    for name, node in cluster.nodes.items():
        rows: list[dict[str, Any]] = (await cluster.get(name, "/v1/shards") or []) if node.running else []
        for row in rows:
            if row["leader"] == name and row["keyspace"] == keyspace:
                busy = row["joint"] or any(place["role"] != "voter" for place in row["replicas"])
                found[row["id"]] = [] if busy else sorted(place["node"] for place in row["replicas"])
    return found


async def reached(cluster: ProcessCluster, factor: int) -> float:
    async def all_have_it() -> bool:
        found = await voters(cluster)
        return len(found) == len(CUTS) + 1 and all(len(nodes) == factor for nodes in found.values())

    return await until(all_have_it, seconds=90)


@pytest.mark.slow
async def test_a_keyspace_gets_more_and_fewer_replicas_while_it_is_written(tmp_path: Path) -> None:
    async with ProcessCluster(tmp_path, 5) as cluster, cluster.client() as kv:
        for key in CUTS:
            route = await cluster.get("n1", "/v1/routes")
            shard = next(one["id"] for one in reversed(route["shards"]) if one["start"] <= key)
            await cluster.ask("n1", "POST", f"/v1/shards/{shard}/split", {"at": key})
            await until(lambda key=key: _starts_at(cluster, key))
        await reached(cluster, 3)
        await cluster.ask("n2", "PUT", "/v1/keyspaces/other", {"replication_factor": 2})
        async with Load(kv, pause=0.02) as load:
            for factor in (5, 3, 1, 3, 5):
                await set_factor(cluster, factor)
                took = await reached(cluster, factor)
                await load.check()
                assert not load.outcomes.errors, load.outcomes.errors[:3]
                await until(lambda: _has_two(cluster))
                print(f"factor {factor}: reached after {took:.1f} s; {load.summary()}")
            await cluster.kill("n4", "n5")
            await load.check()
            assert not load.outcomes.errors, load.outcomes.errors[:3]
            await cluster.start("n4", "n5")
            await cluster.wait_ready()
            await set_factor(cluster, 1)
            await reached(cluster, 1)
            await load.stop()
            await load.check()
        assert not load.outcomes.errors, load.outcomes.errors[:3]
        print(load.summary())
        await reached(cluster, 1)  # wait again: rebalancing may be moving a replica


async def _has_two(cluster: ProcessCluster) -> bool:
    """Whether the keyspace "other" has two voters. False while rebalancing moves one of them."""
    return [len(nodes) for nodes in (await voters(cluster, "other")).values()] == [2]


async def _starts_at(cluster: ProcessCluster, key: str) -> bool:
    routes = await cluster.get("n1", "/v1/routes")
    return any(one["start"] == key for one in routes["shards"])

"""Keyspace bootstrap: where the first shard is placed, and that each founder creates its replica at most once.

Cluster views test the placement, and simulated nodes with real hosts test the creation.
"""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from kvstore.base.errors import Invalid, Unavailable
from kvstore.base.shards import keyspace_range
from kvstore.server.meta.keyspaces import KeyspaceRecord, LateFounding
from kvstore.server.placement.execution.replica_change import ReplicaChange
from kvstore.server.placement.model.founders import choose_founders
from tests.server.placement.views import view_of, with_shards
from tests.server.replica.world import SimNode, World, simulated

NEW = 77


@pytest.mark.parametrize(
    ("nodes", "shards", "count", "chosen"),
    [
        ({"nodes": "abc"}, [], 3, "abc"),
        ({"nodes": "abc"}, ["abc"], 1, "b"),  # a leads
        ({"nodes": "abcdef"}, ["abc"] * 4, 3, "def"),
        ({"nodes": "abcdef", "down": "d", "draining": "e", "full": "f"}, [], 3, "abc"),
        ({"nodes": "abcdef", "zones": "xxxyyz"}, [], 3, "adf"),
        ({"nodes": "ab"}, [], 3, "ab"),  # too few nodes; repair adds replicas when more join
    ],
)
def test_the_founders(nodes: dict[str, Any], shards: list[str], count: int, chosen: str) -> None:
    view = with_shards(view_of(**nodes), *shards)
    if "full" in nodes:
        view.put_node(replace(view.nodes["f"], ailments=("disk_full",)))
    assert "".join(sorted(choose_founders(view, count))) == chosen


def test_creation_fails_if_no_node_can_bootstrap_the_shard() -> None:
    with pytest.raises(Unavailable):
        choose_founders(view_of("ab", down="ab"), 3)


@simulated
async def test_a_founder_founds_once_and_a_late_one_joins_in() -> None:
    async with World(spare=1, flush_interval_ms=500) as world:
        await world.leader()
        first, second, third, stranger = world.nodes.values()
        record = KeyspaceRecord("orders", 2, NEW, (first.node, second.node, third.node))
        foundings = {node.name: LateFounding(node.multiraft) for node in world.nodes.values()}
        with pytest.raises(Invalid):
            await foundings[stranger.name].found(record)
        for node in (second, first):
            await foundings[node.name].found(record)
            await foundings[node.name].found(record)
            foundings[node.name].campaign(record)
        await world.until(lambda: _leads(first))
        state = first.multiraft.core.replicas[NEW].state
        assert state is not None
        assert (state.descriptor.start, state.descriptor.end) == keyspace_range(2)
        key = keyspace_range(2)[0] + b"k"
        await first.put(b"k", b"v", shard=NEW)
        await foundings[third.name].found(record)  # works even if the leader has already contacted this node
        await world.until(lambda: _has(third, key))
        await ReplicaChange(first.multiraft, NEW, timeout_seconds=20).remove(third.node)
        await world.until(lambda: NEW not in third.multiraft.core.replicas, seconds=60.0)
        await foundings[third.name].found(record)
        assert NEW not in third.multiraft.core.replicas  # a removed replica is not recreated
        await asyncio.sleep(1.0)  # simulated time for the tombstone to become durable
        await third.crash()
        await third.boot()
        await LateFounding(third.multiraft).found(record)
        assert NEW not in third.multiraft.core.replicas
        await first.crash()
        await first.boot()
        await world.until(lambda: _has(first, key))


def _leads(node: SimNode) -> bool:
    replica = node.multiraft.core.replicas.get(NEW)
    return replica is not None and replica.leads is not None


def _has(node: SimNode, key: bytes) -> bool:
    replica = node.multiraft.core.replicas.get(NEW)
    return replica is not None and replica.state is not None and node.environment.state_store.get(key) is not None


@simulated
async def test_a_founder_that_crashes_at_any_step_founds_when_it_is_asked_again() -> None:
    """This includes a crash between writing the state and the log, which are separate files written separately."""
    seen = set()
    async with World(flush_interval_ms=500) as world:
        await world.leader()
        node = next(iter(world.nodes.values()))
        for steps in range(24):
            record = KeyspaceRecord("orders", 100 + steps, 100 + steps, (node.node,))
            task = asyncio.get_running_loop().create_task(LateFounding(node.multiraft).found(record))
            await asyncio.sleep(0.000_2 * steps)  # a commit takes a millisecond
            await node.crash()
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            await node.boot()
            store, log_store = node.environment.state_store, node.environment.log_store
            seen.add((record.shard in store.shards(), record.shard in log_store.groups()))
            await LateFounding(node.multiraft).found(record)
            replica = node.multiraft.core.replicas[record.shard]
            assert replica.state is not None
            assert replica.state.descriptor == record.descriptor()
            replica.raw.campaign()
            node.multiraft.mark(replica)
            await world.until(lambda replica=replica: replica.leads is not None)  # type: ignore[misc]
    assert seen == {(False, False), (True, False), (True, True)}  # (in the state store, in the log store)

"""One survivor of three nodes is recovered, accepts writes and fills new nodes. The lost nodes cannot rejoin."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec
import pytest

from kvstore.base.ids import META_SHARD, SYSTEM_KEYSPACE
from kvstore.base.revision_floor import at_time
from kvstore.base.shards import keyspace_range
from kvstore.client import Client
from kvstore.server.meta import keyspaces, shard_ids
from kvstore.server.recovery.carry_out import carry_out
from kvstore.server.recovery.plan import Fate, RecoveryPlan, make_plan
from kvstore.server.recovery.survey import NodeSurvey, NotUsable, StoppedNode, stopped_node
from kvstore.server.state.shard_meta import Merging, decode_meta, encode_meta
from kvstore.storage.protocol import ShardChange
from kvstore.testing import LocalCluster
from tests.backups.backup.programs import end_of, kvctl_fails, start
from tests.node.keyspaces import create
from tests.server.recovery.contents import fill, look_at


async def test_one_of_three_continues_and_is_filled_up_again(tmp_path: Path) -> None:
    async with LocalCluster(3, data=tmp_path, flush_interval_ms=500) as cluster, cluster.client() as client:
        data = await fill(cluster, client)
        for name in ("n2", "n3", "n1"):
            await cluster.kill(name)
        found = await look_at(tmp_path / "n1")
        plan = make_plan([found], new_cluster="f" * 32)
        assert [shard.group for shard in plan.lost] == [1, 2, 3]
        assert found.keyspaces == {"default": 1}
        async with stopped_node(tmp_path / "n1") as node:
            assert len(await carry_out(node, plan)) == 3
        async with stopped_node(tmp_path / "n1") as node:  # repeat, as after an interruption
            await carry_out(node, plan)

        await cluster.start("n1")
        await cluster.wait_ready()
        async with Client([f"http://{cluster.address('n1')}"]) as alone:
            assert {item.key: item.value async for item in alone.scan()} == data
            for key in (b"000", b"059"):
                assert await alone.put(key, b"new") > at_time(time.time_ns() // 1_000_000 - 600_000)
            await cluster.add("n4")
            await cluster.until(_holds_everything(cluster, "n4"))

            async def origins():
                return [one["cluster"] for one in (await cluster.nodes["n4"].admin.archives.ancestors())["origins"]]

            await cluster.until(origins)
            assert await origins() == [plan.new_cluster]

            await asyncio.gather(cluster.start("n2"), cluster.start("n3"))  # a mistake
            old = [cluster.nodes[name] for name in ("n2", "n3")]
            await cluster.until(_leads_something(cluster, ("n2", "n3")))
            assert {node.admin.status()["cluster_id"] for node in old} == {found.cluster}
            assert cluster.nodes["n1"].admin.status()["cluster_id"] == plan.new_cluster
            assert await alone.get(b"000") == b"new"
            await alone.put(b"000", b"newer")


def _holds_everything(cluster: LocalCluster, name: str) -> Callable[[], Awaitable[bool]]:
    async def holds() -> bool:
        rows = cluster.nodes[name].admin.shards()
        voters = [one for row in rows for one in row["replicas"] if one["role"] == "voter"]
        return {row["id"] for row in rows} == {1, 2, 3} and len(voters) == 6

    return holds


def _leads_something(cluster: LocalCluster, names: tuple[str, ...]) -> Callable[[], Awaitable[bool]]:
    async def leads() -> bool:
        return any(cluster.nodes[name].multiraft.leads(2) for name in names)

    return leads


async def test_dropped_replicas_are_removed_when_the_node_starts(tmp_path: Path) -> None:
    """With two survivors, as if out of five, one keeps its replicas and replicates them to the other again."""
    async with LocalCluster(3, data=tmp_path, flush_interval_ms=500) as cluster, cluster.client() as client:
        data = await fill(cluster, client)
        for name in ("n3", "n2", "n1"):
            await cluster.kill(name)
        surveys = [await look_at(tmp_path / name) for name in ("n1", "n2")]
        plan = make_plan(surveys, new_cluster="f" * 32)
        assert plan.lost == []
        plan = _as_if_lost(plan, surveys)
        for name in ("n1", "n2"):
            async with stopped_node(tmp_path / name) as node:
                await carry_out(node, plan)
        assert (await look_at(tmp_path / "n2")).replicas == ()
        await asyncio.gather(cluster.start("n1"), cluster.start("n2"))
        await cluster.until(_holds_everything(cluster, "n2"))
        async with Client([f"http://{cluster.address('n2')}"]) as other:
            assert {item.key: item.value async for item in other.scan()} == data


async def test_no_id_is_given_out_again(tmp_path: Path) -> None:
    """The meta group recovers from a replica that missed both the last split and the last keyspace creation."""
    async with LocalCluster(3, data=tmp_path, flush_interval_ms=500) as cluster, cluster.client() as client:
        assert (await create(cluster, "orders"))["number"] == 2
        await fill(cluster, client)
        for name in ("n2", "n3", "n1"):
            await cluster.kill(name)
        async with stopped_node(tmp_path / "n1") as node:
            await _forget(node, shard_ids.KEY, keyspaces.NEXT_NUMBER, keyspaces.keyspace_key("orders"))
        plan = make_plan([await look_at(tmp_path / "n1")], new_cluster="f" * 32)
        async with stopped_node(tmp_path / "n1") as node:
            await carry_out(node, plan)
        await cluster.start("n1")
        await cluster.wait_ready()
        split = await cluster.nodes["n1"].admin.split(2, b"010")
        assert split["child"] > max(shard.group for shard in plan.shards)
        assert (await create(cluster, "others", through="n1"))["number"] > 2


async def _forget(node: StoppedNode, *keys: bytes) -> None:
    """Delete these keys from the node's meta group state, as if they had never been written."""
    start, end = keyspace_range(SYSTEM_KEYSPACE)
    for key in keys:
        assert node.state.get(start + key) is not None
        node.state.delete(start + key)
    node.state.freeze()
    done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    change = ShardChange(node.state.shards()[META_SHARD], start=start, end=end)
    node.state.write_frozen({META_SHARD: change}, lambda: done.set_result(None))
    await done


async def test_a_shard_that_was_frozen_to_be_merged(tmp_path: Path) -> None:
    """The new leader aborts or completes the merge, so requests do not block forever."""
    async with LocalCluster(3, data=tmp_path, flush_interval_ms=500) as cluster, cluster.client() as client:
        data = await fill(cluster, client)
        for name in ("n2", "n3", "n1"):
            await cluster.kill(name)
        async with stopped_node(tmp_path / "n1") as node:
            left, right = (node.state.shards()[group] for group in (2, 3))
            target, meta = decode_meta(left.meta).descriptor, decode_meta(right.meta)
            merging = Merging(right.applied_index, right.applied_term, 2, target.start, target.version, target.conf)
            frozen = encode_meta(msgspec.structs.replace(meta, merging=merging))
            done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            node.state.create_shard(3, msgspec.structs.replace(right, meta=frozen), lambda: done.set_result(None))
            await done
        plan = make_plan([await look_at(tmp_path / "n1")], new_cluster="f" * 32)
        async with stopped_node(tmp_path / "n1") as node:
            await carry_out(node, plan)
        await cluster.start("n1")
        await cluster.wait_ready()
        async with Client([f"http://{cluster.address('n1')}"], timeout=30.0) as alone:
            await alone.put(b"031", b"new")
            assert {item.key: item.value async for item in alone.scan()} == data | {b"031": b"new"}


def _as_if_lost(plan: RecoveryPlan, surveys: list[NodeSurvey]) -> RecoveryPlan:
    keeper, other = surveys[0], surveys[1]
    shards = []
    for shard in plan.shards:
        kept = keeper.replica(shard.group)
        assert kept is not None
        shards.append(
            msgspec.structs.replace(
                shard,
                fates={keeper.node: Fate.KEEP, other.node: Fate.DROP},
                keeper=keeper.node,
                keeper_id=kept.replica_id,
                last_index=kept.last_index,
                last_term=kept.last_term,
            )
        )
    return msgspec.structs.replace(plan, shards=tuple(shards))


async def test_a_node_that_ran_after_the_survey_is_refused(tmp_path: Path) -> None:
    async with LocalCluster(1, data=tmp_path) as cluster, cluster.client() as client:
        await client.put(b"a", b"1")
        with pytest.raises(NotUsable, match="in use by process"):
            await look_at(tmp_path / "n1")
        await cluster.stop("n1")
        found = await look_at(tmp_path / "n1")
        plan = _alone_of_three(make_plan([found], new_cluster="f" * 32), found)
        await cluster.start("n1")
        await cluster.wait_ready()
        await cluster.stop("n1")
        before = await look_at(tmp_path / "n1")
        async with stopped_node(tmp_path / "n1") as node:
            with pytest.raises(NotUsable, match="not part of the plan"):
                await carry_out(node, msgspec.structs.replace(plan, nodes={}))
            with pytest.raises(NotUsable, match="the plan is for cluster other"):
                await carry_out(node, msgspec.structs.replace(plan, cluster="other"))
        assert await look_at(tmp_path / "n1") == before


def _alone_of_three(plan: RecoveryPlan, found: NodeSurvey) -> RecoveryPlan:
    return msgspec.structs.replace(plan, nodes={found.node: found.name})


async def test_the_commands(tmp_path: Path) -> None:
    directory = tmp_path / "n1"
    async with LocalCluster(3, data=tmp_path, flush_interval_ms=500) as cluster, cluster.client() as client:
        data = await fill(cluster, client)
        assert "in use by process" in await kvctl_fails([], "recover", "survey", str(directory))
        for name in ("n3", "n2", "n1"):
            await cluster.kill(name)
        code, out, _ = await end_of(await start([], "recover", "survey", str(directory)))
        assert code == 0
        first, second, plan = (str(tmp_path / name) for name in ("n1.json", "broken.json", "plan.json"))
        _write(first, out)
        found = msgspec.json.decode(out)
        found["replicas"] = [one for one in found["replicas"] if one["group"] != 2]
        _write(second, msgspec.json.encode(found))
        text = await kvctl_fails([], "recover", "plan", second, "--out", plan)
        assert "no survivor has the keys from" in text
        code, out, err = await end_of(await start([], "recover", "plan", first, "--out", plan))
        assert (code, out.count(b"recovers from n1 alone")) == (0, 3), err
        assert "WARNING" in err
        apply = ("recover", "apply", str(directory), "--plan", plan)
        code, out, err = await end_of(await start([], *apply, "--dry-run"))
        assert (code, out.count(b"recovers from n1 alone")) == (0, 3)
        assert "nothing was changed" in err
        assert (await look_at(directory)).cluster == found["cluster"]
        code, _, err = await end_of(await start([], *apply))  # the confirmation prompt gets no answer
        assert code != 0
        assert (await look_at(directory)).cluster == found["cluster"]
        code, out, err = await end_of(await start([], *apply, "--yes"))
        assert code == 0, err
        await cluster.start("n1")
        await cluster.wait_ready()
        async with Client([f"http://{cluster.address('n1')}"]) as alone:
            assert {item.key: item.value async for item in alone.scan()} == data


def _write(path: str, data: bytes) -> None:
    Path(path).write_bytes(data)

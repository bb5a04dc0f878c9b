"""Tests the placement driver on real nodes: a node joins, is drained or is lost, and the driver's own node dies."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import pytest

from kvstore.base.errors import Invalid, KVError, NotFound
from kvstore.base.ids import META_SHARD
from kvstore.base.limits import SNAPSHOT_BYTES_PER_SECOND
from kvstore.client import Client
from kvstore.server.placement.history import History
from kvstore.server.placement.reports import NodeReport, ShardReport, pack
from kvstore.server.transport.peer_link import WebSocketTransport
from kvstore.testing import LocalCluster


@contextlib.asynccontextmanager
async def load(kv: Client) -> AsyncIterator[list[KVError]]:
    """Run puts and gets continuously, and yield the list of errors that clients see."""
    errors: list[KVError] = []

    async def work(number: int) -> None:
        key = b"load-%d" % number
        while True:
            try:
                await kv.put(key, key)
                assert await kv.get(key) == key
            except KVError as error:
                errors.append(error)

    tasks = [asyncio.get_running_loop().create_task(work(number)) for number in range(8)]
    try:
        yield errors
    finally:
        for task in tasks:
            task.cancel()
        done = await asyncio.gather(*tasks, return_exceptions=True)
    for one in done:
        if isinstance(one, Exception):
            raise one


def admin_of(cluster: LocalCluster) -> Any:
    """Return the placement API of any running node, which forwards requests to the driver."""
    return next(iter(cluster.nodes.values())).admin.placement


def voters(cluster: LocalCluster, shard: int) -> set[str]:
    """Return the names of the shard's voters according to its leader, or an empty set during a membership change."""
    for node in cluster.nodes.values():
        if node.multiraft.leads(shard):
            (row,) = [row for row in node.admin.shards() if row["id"] == shard]
            learners = [place for place in row["replicas"] if place["role"] != "voter"]
            return set() if row["joint"] or learners else {place["node"] for place in row["replicas"]}
    return set()


async def all_members(cluster: LocalCluster) -> None:
    async def known() -> bool:
        rows = await next(iter(cluster.nodes.values())).admin.members()
        return {row["name"] for row in rows if row["state"] == "alive"} >= set(cluster.nodes)

    await cluster.until(known)


async def test_reads_and_writes_need_no_driver() -> None:
    """Three of five nodes die: the meta group loses its majority, and the data shard loses only its leader."""
    async with LocalCluster(nodes=5) as cluster, cluster.client(timeout=20.0) as kv:

        async def placed() -> bool:
            return len(voters(cluster, 1)) == 5 and len(voters(cluster, 2)) == 3

        async def driverless() -> bool:
            return not any(node.multiraft.leads(1) for node in cluster.nodes.values())

        await cluster.until(placed)
        dead = set(cluster.nodes) - voters(cluster, 2) | {await cluster.leader(2)}
        async with load(kv) as errors:
            await asyncio.gather(*map(cluster.kill, dead))
            await cluster.until(driverless)
            for number in range(100):
                await kv.put("count", b"%d" % number)
                assert await kv.get("count") == b"%d" % number
        assert errors == []
        for name in cluster.nodes:  # a newly started client can also find the leader
            async with Client([cluster.address(name)], timeout=20.0) as late:
                assert await late.get("count") == b"99"
        with pytest.raises(KVError):
            await admin_of(cluster).operators()


async def test_a_node_that_leads_thousands_of_shards_is_heard(cluster: LocalCluster) -> None:
    """If its large report were rejected, the driver would assume it leads nothing and keep moving leaders to it."""
    driver = await cluster.leader(META_SHARD)
    other = next(node for name, node in cluster.nodes.items() if name != driver)
    descriptor = cluster.nodes[driver].multiraft.core.replicas[META_SHARD].leads
    assert descriptor is not None
    long_ago = ShardReport(descriptor, other.multiraft.environment.node, 0, False, 1 << 20, 0, 0)
    report = NodeReport(other.multiraft.environment.node, False, 1 << 40, 1 << 30, (long_ago,) * 10_000)

    async def heard() -> bool:
        return not (await other.admin.placement.send_report(pack(report))).full

    await cluster.until(heard)


async def test_a_drained_node_is_empty_and_no_request_fails(cluster: LocalCluster) -> None:
    await cluster.add("n4")
    await all_members(cluster)
    async with cluster.client() as kv:
        victim = await cluster.leader(2)
        async with load(kv) as errors:
            progress = await admin_of(cluster).drain(victim)
            assert progress["draining"]
            assert progress["replicas"] == 2 or not progress["ready"]

            async def drained() -> bool:
                return bool((await admin_of(cluster).drain_progress(victim))["done"])

            await cluster.until(drained)
        assert errors == []
        for shard in (1, 2):
            assert voters(cluster, shard) == set(cluster.nodes) - {victim}
        rows = await admin_of(cluster).operators()
        assert {row["reason"] for row in rows if row["kind"] == "drain"} == {f"{victim} is being drained"}
        assert await admin_of(cluster).undrain(victim) == {"draining": None, "node": victim}
        assert not (await admin_of(cluster).drain_progress(victim))["draining"]


async def test_a_drain_that_cannot_continue_says_why(cluster: LocalCluster) -> None:
    await all_members(cluster)
    await admin_of(cluster).drain("n2")

    async def blocked() -> bool:
        progress = await admin_of(cluster).drain_progress("n2")
        return len(progress["blocked"]) == 2 and not progress["leaders"]

    await cluster.until(blocked)
    (one, _) = (await admin_of(cluster).drain_progress("n2"))["blocked"]
    assert "every node has a replica already" in one["reason"]
    with pytest.raises(NotFound):
        await admin_of(cluster).drain("n9")
    await admin_of(cluster).drain("n1")
    with pytest.raises(Invalid, match="last node"):
        await admin_of(cluster).drain("n3")


async def test_a_node_that_is_down_for_too_long_is_replaced(cluster: LocalCluster) -> None:
    await cluster.add("n4")
    await all_members(cluster)
    await admin_of(cluster).set_settings({"dead_after_seconds": 1})
    async with cluster.client() as kv:
        await kv.put(b"k", b"v")
        victim = next(iter(voters(cluster, 2) - {await cluster.leader(1)}))
        await cluster.kill(victim)

        async def replaced() -> bool:
            return all(voters(cluster, shard) == set(cluster.nodes) for shard in (1, 2))

        await cluster.until(replaced)
        assert await kv.get(b"k") == b"v"


async def test_the_driver_dies_in_the_middle_of_a_drain(cluster: LocalCluster) -> None:
    """The next driver continues the drain, because the desired state is stored in the meta group."""
    for name in ("n4", "n5"):
        await cluster.add(name)
    await all_members(cluster)
    await admin_of(cluster).set_settings({"dead_after_seconds": 1})
    driver = await cluster.leader(1)
    victim = next(iter(voters(cluster, 2) - {driver}))
    async with cluster.client() as kv:
        await kv.put(b"k", b"v")
        await admin_of(cluster).drain(victim)
        await cluster.kill(driver)

        async def done() -> bool:
            stay = set(cluster.nodes) - {victim}
            return all(len(voters(cluster, shard)) == 3 and voters(cluster, shard) <= stay for shard in (1, 2))

        await cluster.until(done)
        assert await kv.get(b"k") == b"v"


async def test_the_next_driver_reports_what_operators_there_were(cluster: LocalCluster) -> None:
    """Each operator's reason, steps and history survive the death of the previous driver's node."""
    await cluster.add("n4")
    await all_members(cluster)
    await admin_of(cluster).set_settings({"rebalance": False})
    driver = await cluster.leader(1)
    victim = next(iter(voters(cluster, 2) - {driver}))
    await admin_of(cluster).drain(victim)

    before: dict[int, Any] = {}

    async def ended() -> bool:
        before.update({row["id"]: row for row in await admin_of(cluster).operators()})
        done = (await admin_of(cluster).drain_progress(victim))["done"]
        return bool(done) and all(row["state"] == "done" for row in before.values())

    await cluster.until(ended)
    await admin_of(cluster).undrain(victim)
    meta = cluster.nodes[driver].multiraft.core.replicas[1]

    async def written() -> bool:
        assert meta.state is not None
        rows = History.read(meta.state, lambda: 0).rows()
        return {row["id"] for row in rows if row["state"] == "done"} == set(before)

    await cluster.until(written)
    await cluster.kill(driver)

    async def reported() -> bool:
        try:
            rows = {row["id"]: row for row in await admin_of(cluster).operators()}
        except KVError:
            return False
        for number, row in before.items():
            assert rows[number] | {"age_seconds": 0} == row | {"age_seconds": 0}
        return True

    await cluster.until(reported)


async def test_every_node_copies_replicas_as_fast_as_the_settings_say(monkeypatch: pytest.MonkeyPatch) -> None:
    reported: dict[WebSocketTransport, int] = {}
    monkeypatch.setattr(WebSocketTransport, "set_snapshot_rate", lambda one, rate: reported.update({one: rate}))
    async with LocalCluster(nodes=3) as cluster:
        await all_members(cluster)
        for wanted, rate in ((5 << 20, 5 << 20), (None, SNAPSHOT_BYTES_PER_SECOND)):
            await admin_of(cluster).set_settings({"snapshot_bytes_per_second": wanted})

            async def arrived(rate: int = rate) -> bool:
                return list(reported.values()) == [rate] * 3

            await cluster.until(arrived)


async def test_settings_are_of_the_whole_cluster_and_survive(cluster: LocalCluster) -> None:
    await all_members(cluster)
    admin = admin_of(cluster)
    await admin.set_settings({"operators_max": 7, "replication_factor/default": 1})
    await cluster.kill(await cluster.leader(1))

    async def values() -> bool:
        try:
            rows = {row["name"]: row for row in (await admin_of(cluster).settings())["settings"]}
        except KVError:
            return False
        changed = rows["operators_max"]
        return (changed["value"], changed["default"], changed["changed"]) == (7, 64, True) and rows[
            "replication_factor/default"
        ]["value"] == 1

    await cluster.until(values)

    async def shrunk() -> bool:
        return len(voters(cluster, 2)) == 1

    await cluster.until(shrunk)
    rows = (await admin_of(cluster).set_settings({"operators_max": None, "replication_factor/default": None}))[
        "settings"
    ]
    assert not any(row["changed"] for row in rows)
    for wrong in ({"operators_max": 0}, {"nonsense": 1}, {"replication_factor/nowhere": 3}, {}):
        with pytest.raises(Invalid):
            await admin_of(cluster).set_settings(wrong)


async def test_data_that_grows_is_split_and_spread_over_a_node_that_joins(cluster: LocalCluster) -> None:
    """Clients see no errors under load, and no data is lost."""
    await all_members(cluster)
    await admin_of(cluster).set_settings({"split_bytes": 1 << 20, "receiving_max": 8, "sending_max": 8})
    async with cluster.client(timeout=30) as kv, load(kv) as errors:
        value = b"v" * 1_000
        for number in range(0, 10_000, 500):
            await asyncio.gather(*(kv.put(b"%06d" % (number + one), value) for one in range(500)))

        async def has_split() -> bool:
            return len(led(cluster)) >= 10

        await cluster.until(has_split)
        await cluster.add("n4")

        async def balanced() -> bool:
            shards = led(cluster)
            replicas = Counter(name for shard in shards for name in voters(cluster, shard))
            leaders = Counter(shards.values())
            if set(replicas) != set(cluster.nodes) or sum(replicas.values()) != 3 * len(shards):
                return False
            return spread_of(replicas) <= 2 and spread_of(leaders) <= 3 and len(leaders) == 4

        await cluster.until(balanced, seconds=120)  # a busy receiver refuses snapshots, and senders back off
        assert len([item async for item in kv.scan(prefix=b"00")]) == 10_000
    assert errors == []
    rows = await admin_of(cluster).operators()
    assert {"split", "balance replicas"} <= {row["kind"] for row in rows}


def led(cluster: LocalCluster) -> dict[int, str]:
    """Map each shard to the name of its leader's node."""
    return {
        shard: name
        for name, node in cluster.nodes.items()
        for shard, replica in node.multiraft.core.replicas.items()
        if replica.leads is not None
    }


def spread_of(counts: Counter[str]) -> int:
    return max(counts.values()) - min(counts.values())


async def test_a_cluster_is_founded_with_a_time_after_which_a_node_is_dead() -> None:
    """The initial value becomes a cluster setting, which overrides the value that nodes are later started with."""
    async with LocalCluster(nodes=3, dead_after_seconds=77) as cluster:
        await all_members(cluster)

        async def value() -> float:
            rows = (await admin_of(cluster).settings())["settings"]
            return float(next(row["value"] for row in rows if row["name"] == "dead_after_seconds"))

        async def founded() -> bool:
            return await value() == 77

        await cluster.until(founded)
        await admin_of(cluster).set_settings({"dead_after_seconds": None})
        await cluster.stop("n1")
        await cluster.start("n1")
        await cluster.add("n4")  # handling a join runs the code that writes the initial settings
        assert await value() == 300


async def test_a_stored_size_is_fixed_even_if_it_equals_the_default(cluster: LocalCluster) -> None:
    async def expect(*automatic: str) -> None:
        async def applied() -> bool:
            with contextlib.suppress(KeyError, KVError):  # there is no driver yet
                service = cluster.nodes[led(cluster)[1]].admin.placement.placement_service
                return service.driver.view.automatic == automatic
            return False

        await cluster.until(applied)

    await expect("split_bytes", "merge_bytes")
    await admin_of(cluster).set_settings({"split_bytes": 64 << 20})
    await expect()
    await admin_of(cluster).set_settings({"split_bytes": None, "merge_bytes": 16 << 20})
    await expect("split_bytes")

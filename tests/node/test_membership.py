"""Tests bootstrap, joins and removals while the cluster serves, nodes without replicas, and peer connections."""

import asyncio
import contextlib

import aiohttp
import pytest

from kvstore.base.errors import Conflict, Invalid, NotFound, NotLeader, StartRefused, Unavailable
from kvstore.base.ids import META_SHARD
from kvstore.server.router.router import ShardRouter
from kvstore.testing import LocalCluster
from kvstore.wire.stream import Mutate, Read, Refused, Results
from tests.node.members import QUICK, _all_known, _replicas
from tests.node.serving import url


async def test_new_node_gets_replicas_where_some_are_missing() -> None:
    async with LocalCluster(nodes=1) as cluster, cluster.client() as kv:
        await asyncio.gather(*(kv.put(b"key-%d" % n, b"v" * 100) for n in range(2_000)))
        await cluster.add("n2")
        await cluster.add("n3")

        async def everywhere() -> bool:
            if not all(_replicas(cluster, shard) == {"n1", "n2", "n3"} for shard in (1, 2)):
                return False
            # A follower that is still in an earlier configuration needs n1's vote.
            known = [node.multiraft.core.replicas[2].raw.conf_state for node in cluster.nodes.values()]
            return all(len(one.voters) == 3 and not one.voters_outgoing for one in known)

        await cluster.until(everywhere)
        await cluster.kill("n1")  # the first node is no longer needed
        async with cluster.client() as later:
            assert await later.get(b"key-1999") == b"v" * 100
            await later.put(b"after", b"1")
            assert len([item async for item in later.scan(prefix=b"key-")]) == 2_000


async def _add_a_spare_one(cluster: LocalCluster, name: str) -> None:
    """Add a node with rebalancing disabled, and wait until the placement driver can place replicas on it."""
    await cluster.nodes["n1"].admin.placement.set_settings({"rebalance": False})
    await cluster.add(name)

    async def serves() -> bool:
        for node in cluster.nodes.values():
            with contextlib.suppress(NotLeader):
                known = node.admin.placement.placement_service.driver.view.nodes.values()
                return any(one.name == name and not one.silent for one in known)
        return False

    await cluster.until(serves)


async def test_a_replica_that_is_taken_off_is_copied_first(cluster: LocalCluster) -> None:
    """The shard never has fewer than three replicas."""
    await _add_a_spare_one(cluster, "n4")
    seen = set[frozenset[str]]()

    async def watch() -> None:
        while True:
            seen.add(frozenset(_replicas(cluster, 2)))
            await asyncio.sleep(0.001)

    watching = asyncio.create_task(watch())
    (leader,) = [name for name, node in cluster.nodes.items() if node.multiraft.leads(2)]
    for name in (leader, "n4"):
        assert await cluster.nodes["n2"].admin.remove_replica(2, name) == {"shard": 2, "removed": name}
        assert name not in _replicas(cluster, 2)
    watching.cancel()
    assert {len(names) for names in seen} <= {0, 3}, seen
    assert {"n4" in names for names in seen if names} == {False, True}, "it was not watched all the time"

    async def refused() -> bool:
        """A placement driver that has just taken over may still list the replica, and report its removal again."""
        try:
            await cluster.nodes["n1"].admin.remove_replica(2, "n4")
        except NotFound as error:
            return "no replica on that node" in error.message
        return False

    await cluster.until(refused)


async def test_a_decision_based_on_other_replicas_is_made_again(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The driver found a surplus replica and allowed its removal without replacement. Another replica has since been
    removed, so acting on that decision would leave only two."""
    await _add_a_spare_one(cluster, "n4")
    placement = cluster.nodes["n1"].admin.placement
    decide, decisions = placement.take_off, []

    async def decide_too_early(shard: int, node: str) -> tuple[bool, int | None, list[str]]:
        decisions.append(await decide(shard, node) if decisions else (False, 0, []))
        return decisions[-1]

    monkeypatch.setattr(placement, "take_off", decide_too_early)
    await cluster.nodes["n1"].admin.remove_replica(2, "n2")
    assert decisions == [(False, 0, []), (True, decisions[-1][1], [])]
    assert _replicas(cluster, 2) == {"n1", "n3", "n4"}


async def test_removed_node_is_replaced_by_a_spare_one(cluster: LocalCluster) -> None:
    async with cluster.client() as kv:
        await kv.put(b"k", b"v")
        await cluster.add("n4")
        await _all_known(cluster)
        await cluster.kill("n2")
        await cluster.nodes["n1"].admin.remove_node("n2")

        async def replaced() -> bool:
            return all(_replicas(cluster, shard) == {"n1", "n3", "n4"} for shard in (1, 2))

        await cluster.until(replaced)

        async def forgotten() -> bool:
            return {row["name"] for row in await cluster.nodes["n4"].admin.members()} == {"n1", "n3", "n4"}

        await cluster.until(forgotten)
        assert await kv.get(b"k") == b"v"


async def test_removed_node_does_not_come_back(cluster: LocalCluster) -> None:
    """The node's disk may hold votes from an obsolete membership, so it must start over with an empty directory."""
    await _all_known(cluster)
    await cluster.kill("n2")
    await cluster.nodes["n1"].admin.remove_node("n2")

    async def left() -> bool:
        return all(_replicas(cluster, shard) == {"n1", "n3"} for shard in (1, 2))

    await cluster.until(left)
    node = await cluster.start("n2")
    error = await asyncio.wait_for(node.fatal, 10)
    assert isinstance(error, StartRefused)
    assert "was removed from the cluster permanently" in str(error)


async def test_taken_name_is_refused(cluster: LocalCluster, caplog: pytest.LogCaptureFixture) -> None:
    """A node with an empty directory uses the name of a live member. Both sides report the conflict."""
    await _all_known(cluster)
    with pytest.raises(StartRefused, match=r"DUPLICATE_NAME: .* belongs to another node"):
        await cluster.add("n1", folder="other")
    assert set(cluster.nodes) == {"n1", "n2", "n3"}
    (line,) = [one.getMessage() for one in caplog.records if "DUPLICATE_NAME" in one.getMessage()]
    assert cluster.nodes["n1"].address in line


async def test_the_name_of_a_lost_node_is_free(cluster: LocalCluster) -> None:
    """A node that lost its disk rejoins with an empty one, without a manual removal of the old member."""
    await _all_known(cluster)
    old = cluster.nodes["n3"].admin.status()["node_id"]
    await cluster.kill("n3")
    with pytest.raises(StartRefused, match="until it has been down for --dead-after"):
        await cluster.add("n3", folder="new disk")
    await cluster.nodes["n1"].admin.placement.set_settings({"dead_after_seconds": 1})

    async def lost() -> bool:
        return any(
            node.multiraft.leads(1) and node.admin.placement.may_give_up(old)
            for name, node in cluster.nodes.items()
            if name != "n3"
        )

    await cluster.until(lost)
    await cluster.add("n3", folder="new disk")

    async def whole() -> bool:
        return all(_replicas(cluster, shard) == {"n1", "n2", "n3"} for shard in (1, 2))

    await cluster.until(whole)
    assert cluster.nodes["n3"].admin.status()["node_id"] != old


async def test_a_name_is_not_refused_for_what_the_leader_has_yet_to_apply(monkeypatch: pytest.MonkeyPatch) -> None:
    """All nodes were killed right after a new node took over a removed node's name. The new node then registers with
    the first leader, which has not applied the removal yet."""
    async with LocalCluster(nodes=1) as cluster:
        admin = cluster.nodes["n1"].admin
        await admin.join(name="n2", node_id="a" * 32, address="127.0.0.1:1", labels={})
        before, now, ask = admin.led_records(), admin.led_records, ShardRouter.ask_here
        await admin.remove_node("n2")
        applied = False

        async def ask_here(router: ShardRouter, frame: Mutate | Read) -> Results | Refused:
            nonlocal applied
            answer = await ask(router, frame)
            applied = True
            return answer

        monkeypatch.setattr(ShardRouter, "ask_here", ask_here)
        monkeypatch.setattr(admin, "led_records", lambda: now() if applied else before)
        joined = await admin.join(name="n2", node_id="b" * 32, address="127.0.0.1:1", labels={})
        assert joined["name"] == "n2"
        assert [one.record.node for one in now().members if one.record.name == "n2"] == ["b" * 32]


# -- many founders -----------------------------------------------------------------------------------------------------


async def _states(cluster: LocalCluster, name: str) -> dict[str, str]:
    """Return the state of each member as reported by this node."""
    return {row["name"]: row["state"] for row in await cluster.nodes[name].admin.members()}


async def _all_alive(cluster: LocalCluster) -> None:
    wanted = dict.fromkeys(cluster.nodes, "alive")

    async def alive() -> bool:
        return all([await _states(cluster, name) == wanted for name in cluster.nodes])

    await cluster.until(alive)


def _held(cluster: LocalCluster) -> dict[str, list[int]]:
    return {name: sorted(node.multiraft.core.replicas) for name, node in cluster.nodes.items()}


async def test_founders_without_a_replica_serve_like_all_others() -> None:
    """Of eight initial nodes, five hold the meta group and three the data shard. Each must serve every request."""
    async with LocalCluster(nodes=8, **QUICK) as cluster, aiohttp.ClientSession() as http:
        assert sorted(map(tuple, _held(cluster).values())) == [(1,)] * 5 + [(2,)] * 3
        await _all_alive(cluster)
        for name in cluster.nodes:
            async with http.put(url(cluster, name, f"/v1/kv/default/{name}"), data=name.encode()) as response:
                assert response.status == 200, await response.text()
            async with http.get(url(cluster, name, "/readyz")) as response:
                assert response.status == 200
            async with http.get(url(cluster, name, "/v1/routes")) as response:
                assert (await response.json())["shards"][0]["leader"] == await cluster.leader(2)
            async with cluster.client() as kv:
                assert await kv.get(name.encode()) == name.encode()
        without = next(name for name, shards in _held(cluster).items() if shards == [1])
        async with http.get(url(cluster, without, "/v1/kv/default/n1")) as response:
            assert await response.read() == b"n1"
        await asyncio.sleep(0.6)  # one repair round, which must leave the meta group at five voters
        assert sorted(map(tuple, _held(cluster).values())) == [(1,)] * 5 + [(2,)] * 3


async def test_nodes_without_the_records_follow_the_meta_groups_leader() -> None:
    """After the meta leader dies, members are listed and changed through a node without a meta group replica."""
    async with LocalCluster(nodes=6, **QUICK) as cluster:
        await _all_alive(cluster)
        asked = next(name for name, shards in _held(cluster).items() if META_SHARD not in shards)
        killed = await cluster.leader(META_SHARD)
        await cluster.kill(killed)
        assert (await cluster.nodes[asked].admin.remove_node(killed))["removed"] == killed

        async def removed() -> bool:
            return killed not in await _states(cluster, asked)

        await cluster.until(removed)


async def test_only_nodes_that_share_a_group_are_connected() -> None:
    """A new node has no peer connections until it gets a replica, and then connects immediately."""
    async with LocalCluster(nodes=3, **QUICK) as cluster:
        leader = await cluster.leader(2)
        await cluster.add("n4")
        await _all_alive(cluster)
        assert not _connected(cluster, "n4")
        change = asyncio.ensure_future(cluster.nodes[leader].admin.add_replica(2, "n4"))

        async def connected() -> bool:
            return leader in _connected(cluster, "n4")

        await cluster.until(connected)
        await change
        assert 2 in cluster.nodes["n4"].multiraft.core.replicas


def _connected(cluster: LocalCluster, name: str) -> set[str]:
    """Return the names of the nodes that this node is connected to."""
    transport = cluster.nodes[name].multiraft._transport
    assert transport is not None
    ids = {one: other.admin.status()["node_id"] for one, other in cluster.nodes.items()}
    return {one for one, node_id in ids.items() if transport.connected(node_id)}


async def test_founders_of_different_groups_are_not_connected() -> None:
    async with LocalCluster(nodes=8, **QUICK) as cluster:
        await _all_alive(cluster)
        held = _held(cluster)

        async def connected() -> bool:
            return all(
                _connected(cluster, name) == {one for one, others in held.items() if others == shards} - {name}
                for name, shards in held.items()
            )

        await cluster.until(connected)


# -- removal -----------------------------------------------------------------------------------------------------------


async def test_a_removed_node_that_still_runs_ends_with_an_error() -> None:
    async with LocalCluster(nodes=4, **QUICK) as cluster:
        await _all_alive(cluster)
        leaders = {await cluster.leader(1), await cluster.leader(2)}
        gone = next(name for name in cluster.nodes if name not in leaders)
        await cluster.nodes[min(leaders)].admin.remove_node(gone)
        error = await asyncio.wait_for(cluster.nodes[gone].fatal, 10)
        assert isinstance(error, StartRefused)
        assert "was removed from the cluster permanently" in str(error)
        left = {name: "alive" for name in cluster.nodes if name != gone}
        await cluster.kill(gone)
        assert await _states(cluster, min(leaders)) == left


async def test_of_two_nodes_that_run_one_is_taken_out_when_it_is_drained() -> None:
    """Without the drain, the remaining node would have no majority in any shard and could never regain one."""
    async with LocalCluster(nodes=2, **QUICK) as cluster, cluster.client() as kv:
        await _all_alive(cluster)
        await kv.put(b"k", b"v")
        admin = cluster.nodes["n1"].admin
        with pytest.raises(Invalid, match="drain it first: kvctl node drain n2 --wait"):
            await admin.remove_node("n2")
        await admin.placement.drain("n2")

        async def drained() -> bool:
            return bool((await admin.placement.drain_progress("n2"))["done"])

        await cluster.until(drained)
        await admin.remove_node("n2")
        await _ended(cluster, "n2")
        assert await kv.get(b"k") == b"v"
        await kv.put(b"k", b"w")


async def test_of_two_nodes_with_one_shard_the_second_is_removed_when_the_first_is_replaced() -> None:
    """Both removals are requested at once. Either alone leaves the shard two of three voters; both would leave one."""
    async with LocalCluster(nodes=5, **QUICK) as cluster, cluster.client() as kv:
        await _all_alive(cluster)
        await kv.put(b"k", b"v")
        driver = await cluster.leader(META_SHARD)
        both = [name for name, shards in _held(cluster).items() if 2 in shards and name != driver][:2]
        admin = cluster.nodes[driver].admin
        answers = await asyncio.gather(*map(admin.remove_node, both), return_exceptions=True)
        # Either removal may win the race.
        (first,) = (name for name, answer in zip(both, answers, strict=True) if isinstance(answer, dict))
        (second,) = (name for name, answer in zip(both, answers, strict=True) if isinstance(answer, Invalid))
        await _ended(cluster, first)

        async def removed() -> bool:
            with contextlib.suppress(Invalid):
                return bool(await admin.remove_node(second))
            return False

        await cluster.until(removed)
        await _ended(cluster, second)
        assert await kv.get(b"k") == b"v"
        await kv.put(b"k", b"w")


async def test_a_removal_waits_until_the_driver_knows_the_shards_of_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """All nodes have reported, but as if none led a shard yet."""
    monkeypatch.setattr("kvstore.server.placement.driver.WARM_UP_SECONDS", 3_600)
    monkeypatch.setattr("kvstore.server.placement.driver.PlacementDriver._observe_shard", lambda *_: None)
    async with LocalCluster(nodes=3, **QUICK) as cluster:
        await _all_alive(cluster)
        leader = await cluster.leader(META_SHARD)
        admin, other = cluster.nodes[leader].admin, next(name for name in cluster.nodes if name != leader)

        async def ready() -> bool:
            with contextlib.suppress(NotLeader):
                return admin.placement.placement_service.driver._has_reports
            return False

        await cluster.until(ready)
        with pytest.raises(Unavailable, match="waiting for node reports"):
            await admin._membership._remove_node_here(name=other)


async def _ended(cluster: LocalCluster, name: str) -> None:
    """Wait for a removed node to fail with StartRefused, then kill it."""
    assert isinstance(await asyncio.wait_for(cluster.nodes[name].fatal, 10), StartRefused)
    await cluster.kill(name)


async def test_a_removal_may_be_repeated(cluster: LocalCluster) -> None:
    await _all_known(cluster)
    await cluster.kill("n3")
    first = await cluster.nodes["n1"].admin.remove_node("n3")
    assert first.pop("warnings")
    assert await cluster.nodes["n2"].admin.remove_node("n3") == first
    assert await cluster.nodes["n2"].admin.remove_node("n3", first["node_id"]) == first
    with pytest.raises(NotFound):
        await cluster.nodes["n1"].admin.remove_node("n9")


async def test_a_removal_that_comes_late_does_not_hit_the_next_of_that_name(cluster: LocalCluster) -> None:
    await _all_known(cluster)
    admin = cluster.nodes["n1"].admin
    with pytest.raises(Conflict):
        await admin.remove_node("n3", "ab" * 16)
    former = cluster.nodes["n3"].multiraft.environment.node
    await cluster.kill("n3")
    assert (await admin.remove_node("n3", former))["node_id"] == former
    await cluster.add("n3", folder="another")
    assert await admin.remove_node("n3", former) == {"removed": "n3", "node_id": former}  # same reply as before
    await _all_known(cluster)
    with pytest.raises(NotFound):
        await admin.remove_node("n9", "ab" * 16)


async def test_a_member_unknown_to_gossip_is_dead() -> None:
    """One node stays down after a full cluster restart. Gossip state is kept only in memory, so it has no entry."""
    async with LocalCluster(nodes=4, **QUICK) as cluster:
        await _all_alive(cluster)
        missing = next(name for name, shards in _held(cluster).items() if META_SHARD not in shards)
        for name in list(cluster.nodes):
            await cluster.kill(name)
        await asyncio.gather(*(cluster.start(name) for name in ("n1", "n2", "n3", "n4") if name != missing))
        await cluster.wait_ready()

        async def reported() -> bool:
            return all([(await _states(cluster, name)).get(missing) == "dead" for name in cluster.nodes])

        await cluster.until(reported)


async def test_a_node_without_the_records_is_found_by_the_others_after_a_restart_of_all(cluster: LocalCluster) -> None:
    """n4 stores no addresses and its join address is unreachable, but the nodes with the member records contact it."""
    await cluster.add("n4")
    await _all_known(cluster)
    assert META_SHARD not in _held(cluster)["n4"]
    for name in list(cluster.nodes):
        await cluster.kill(name)
    await cluster._start("n4", join=("127.0.0.1:1",))
    await asyncio.gather(*(cluster.start(name) for name in ("n1", "n2", "n3")))

    async def together() -> bool:
        return (await _states(cluster, "n4")) == dict.fromkeys(("n1", "n2", "n3", "n4"), "alive")

    await cluster.until(together)

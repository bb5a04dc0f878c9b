"""Tests leadership, serving and status reports when simulated nodes are up but unhealthy."""

import asyncio
import contextlib
import functools
import random

import msgspec
import pytest

from jepsen.sim import sync_client
from kvstore.base.errors import Conflict, KVError, NotFound, Unavailable
from kvstore.base.ids import DEFAULT_SHARD, META_SHARD
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.multiraft.health.monitor import HealthMonitor
from kvstore.server.placement.driver import PlacementDriver
from kvstore.testing.polling import until
from tests.node.simulated import HOUR_MS, simulated_nodes


@pytest.mark.slow
@simulated_nodes()
async def test_a_node_whose_state_file_stalls_gives_way(nodes):
    sick = nodes.leader()
    nodes.stall_state(sick)
    await nodes.put(sick)
    await until(lambda: not nodes.led_by(sick), seconds=10)
    await asyncio.sleep(20)
    assert (nodes.ailments(sick), nodes.led_by(sick)) == (["slow_flush"], [])
    assert not await nodes.ready(sick)
    assert not await nodes.ready(sick, partial=True)
    for name in nodes.but(sick):
        assert (nodes.health(name)["state"], await nodes.ready(name)) == ("healthy", True)
        assert not await nodes.can_stop(name)
    assert await nodes.can_stop(sick)


@pytest.mark.slow
@simulated_nodes()
async def test_nothing_moves_if_every_state_file_stalls(nodes):
    leader = nodes.leader()
    term = nodes[leader].multiraft.core.replicas[DEFAULT_SHARD].raw.term
    for name in nodes.names:
        nodes.stall_state(name)
    await nodes.put(leader)
    await asyncio.sleep(70)
    for name in nodes.names:
        assert (nodes.ailments(name), await nodes.ready(name)) == (["slow_flush"], True)
    assert nodes[leader].multiraft.core.replicas[DEFAULT_SHARD].raw.term == term


@pytest.mark.slow
@simulated_nodes()
async def test_leaders_move_to_the_node_that_reaches_both_ends_of_a_cut_link(nodes):
    await nodes.create("second", "n1")
    one = nodes.leader()
    other, middle = nodes.but(one)
    heal = nodes.cut(one, other)
    await until(lambda: len(nodes.led_by(middle)) == 3, seconds=10)
    await asyncio.sleep(10)
    assert [nodes.ailments(name) for name in (one, other, middle)] == [["unreachable"], ["unreachable"], []]
    assert other in nodes.health(one)["reasons"][0]["text"]
    for name in nodes.names:
        assert await nodes.ready(name)
        await nodes.put(name)
    assert not await nodes.can_stop(middle)
    assert await nodes.can_stop(one)
    heal()
    await until(lambda: nodes.led_by(one) or nodes.led_by(other), seconds=20)


@pytest.mark.slow
@simulated_nodes()
async def test_a_transfer_is_refused_exactly_if_its_target_would_undo_it(nodes):
    async def transfer(name):
        through = nodes.but(nodes.leader())[0]
        await nodes.on(through, lambda node: node.admin.transfer(DEFAULT_SHARD, name))
        await asyncio.sleep(3)
        assert nodes.leader() == name

    await nodes.on("n1", lambda node: node.admin.placement.set_settings({"rebalance": False}))
    sick = nodes.but(nodes.leader())[0]
    nodes[sick].clock.offset_ms = HOUR_MS
    await asyncio.sleep(7)
    with pytest.raises(Conflict, match=f"{sick} is unhealthy .clock.") as refused:
        await transfer(sick)
    assert (refused.value.reason, refused.value.definite) == ("node_unhealthy", True)
    await nodes.on("n1", lambda node: node.admin.placement.transfer(DEFAULT_SHARD, sick))  # the driver's step
    await until(lambda: nodes.leader() not in (sick, None), seconds=5)

    for name in nodes.but(sick):  # no node is healthier
        nodes[name].multiraft.health._wrong_clock = lambda: "its clock is off too"
    await asyncio.sleep(3)
    await transfer(sick)

    for name in nodes.but(sick):
        del nodes[name].multiraft.health._wrong_clock
    await until(lambda: nodes.leader() not in (sick, None), seconds=5)
    nodes[sick].clock.offset_ms = 0
    nodes[sick].multiraft.health._slow_log = lambda _: "a log write has waited"
    await asyncio.sleep(2)
    del nodes[sick].multiraft.health._slow_log
    await asyncio.sleep(2)
    assert nodes.ailments(sick) == ["slow_log"]  # but it is over
    await transfer(sick)


@pytest.mark.slow
@pytest.mark.parametrize("trouble", ["does not answer", "is still catching up"])
@simulated_nodes()
async def test_a_transfer_to_a_node_that_cannot_take_over_stops_no_write(nodes, trouble):
    await nodes.on("n1", lambda node: node.admin.placement.set_settings({"rebalance": False}))
    leader = nodes.leader()
    target = nodes.but(leader, nodes.leader(META_SHARD))[0]
    applier = nodes[target].multiraft.core.applier
    applier.apply_committed = lambda *_, **__: None
    await nodes.put(leader)
    if trouble == "does not answer":
        nodes.cluster.pause(target)
    refused = asyncio.ensure_future(nodes.on(leader, lambda node: node.admin.transfer(DEFAULT_SHARD, target)))
    while not refused.done():
        assert not nodes[leader].multiraft.core.replicas[DEFAULT_SHARD].raw.status().transfer_target
        await asyncio.sleep(0.01)
    with pytest.raises(Unavailable, match=f"{target} ({trouble}|has not answered)") as caught:
        await refused
    assert caught.value.definite
    assert nodes.leader() == leader

    del applier.apply_committed
    if trouble == "does not answer":
        nodes.cluster.resume(target)
    await nodes.put(leader)
    await asyncio.sleep(15)
    await nodes.on(leader, lambda node: node.admin.transfer(DEFAULT_SHARD, target))
    assert nodes.leader() == target


@pytest.mark.parametrize("which", [0, 1])
@simulated_nodes()
async def test_a_node_with_a_backlog_to_apply_is_not_ready_after_a_start_and_is_the_last_successor(nodes, which):
    await nodes.on("n1", lambda node: node.admin.placement.set_settings({"rebalance": False}))
    leader = nodes.leader()
    behind = nodes.but(leader)[which]
    applier = nodes[behind].multiraft.core.applier
    apply = applier.apply_committed
    applier.apply_committed = lambda one, **options: one.group == DEFAULT_SHARD or apply(one, **options)
    await nodes.put(leader)
    await asyncio.sleep(2.5)
    nodes[behind].admin._readiness._has_caught_up = False
    assert not await nodes.ready(behind)
    await nodes.on(leader, lambda node: node.multiraft.hand_over())
    assert nodes.leader() == nodes.but(leader, behind)[0]
    del applier.apply_committed
    await nodes.put(leader)
    assert await nodes.ready(behind)


@simulated_nodes()
async def test_competing_transfers_both_finish(nodes):
    await nodes.on("n1", lambda node: node.admin.placement.set_settings({"rebalance": False}))
    leader = nodes.leader()
    transfers = [
        nodes.on(leader, lambda node, name=name: node.admin.transfer(DEFAULT_SHARD, name)) for name in nodes.but(leader)
    ]
    async with asyncio.timeout(2):
        assert [done["leader"] for done in await asyncio.gather(*transfers)] == nodes.but(leader)


@pytest.mark.slow
@simulated_nodes(joining=1)
async def test_a_node_that_shares_no_group_with_the_leader_reaches_it_through_a_replica(nodes):
    (outsider,) = nodes.but(*nodes.holders())
    await nodes.put(outsider)
    leader = nodes.leader()
    heal = nodes.cut(outsider, leader)
    assert await nodes.get(outsider, timeout_ms=5_000) == b"v"
    for second in range(20):
        await nodes.put(outsider, b"%d" % second, timeout_ms=500)
        assert await nodes.get(outsider, timeout_ms=500) == b"%d" % second
        await asyncio.sleep(1)
    heal()
    await asyncio.sleep(10)
    await nodes.put(outsider)
    await asyncio.sleep(3)
    relayed = [nodes[name].metrics.stream_forwarded for name in nodes.names]
    await nodes.put(outsider)
    assert [nodes[name].metrics.stream_forwarded for name in nodes.names] == relayed


@simulated_nodes()
async def test_a_forwarded_request_leaves_a_paused_leader_once_another_is_elected(nodes):
    leader = nodes.leader()
    other = nodes.but(leader)[0]
    await nodes.put(other)
    nodes.cluster.pause(leader)
    loop = asyncio.get_running_loop()
    writing = asyncio.ensure_future(nodes.put(other, b"w", session=b"s" * 16, timeout_ms=30_000))
    await until(lambda: nodes.leader() not in (leader, None), seconds=3)
    elected_at = loop.time()
    await writing
    assert loop.time() - elected_at < 0.5


@pytest.mark.parametrize("idle_seconds", [0, 5])
@simulated_nodes()
async def test_a_client_resumes_within_the_election_timeout_after_a_steady_leader_freezes(nodes, idle_seconds):
    loop = asyncio.get_running_loop()
    async with nodes.cluster.client(random.Random(1), timeout=30) as kv:
        await kv.incr("count")
        await asyncio.sleep(idle_seconds)
        nodes.cluster.pause(nodes.leader())
        began = loop.time()
        assert await kv.incr("count") == 2
        assert loop.time() - began < 0.9


@simulated_nodes()
async def test_a_blocking_client_resumes_as_soon(nodes):
    loop, network = asyncio.get_running_loop(), nodes.cluster.network
    with sync_client.blocking_clients(network) as threads:

        def run(function, *arguments):
            return threads.submit(functools.partial(function, *arguments))

        kv = await run(sync_client.connect, network, nodes.cluster.addresses, 30)
        for _ in range(20):
            await run(kv.incr, "count")
        assert nodes.leader() in kv._open().submitter.channels._open
        nodes.cluster.pause(nodes.leader())
        began = loop.time()
        count = await run(kv.incr, "count")
        seconds = loop.time() - began
        await run(kv.close)
    assert count == 21
    assert seconds < 0.9


def terms(nodes):
    return max(nodes[name].multiraft.core.replicas[DEFAULT_SHARD].raw.term for name in nodes.names)


async def pause_leader(nodes, seconds):
    leader = nodes.leader()
    await nodes.put(leader, timeout_ms=5_000)
    nodes.cluster.pause(leader)
    await asyncio.sleep(seconds)
    nodes.cluster.resume(leader)
    await asyncio.sleep(1)


@pytest.mark.slow
@simulated_nodes()
async def test_a_busy_leader_gets_the_whole_election_timeout(nodes):
    before = terms(nodes)
    for seconds in (0.3, 0.5, 0.85, 0.85, 0.6, 0.85, 0.85):
        await pause_leader(nodes, seconds)
    assert terms(nodes) == before


@simulated_nodes()
async def test_a_distant_leader_gets_the_whole_election_timeout(nodes):
    before, model = terms(nodes), nodes.cluster.latency_model
    model.latency_seconds_min = model.latency_seconds_max = 0.2
    await asyncio.sleep(3)
    await pause_leader(nodes, 0.8)
    assert terms(nodes) == before


async def write_steadily(nodes, name):
    while True:
        with contextlib.suppress(KVError):
            await nodes.put(name, timeout_ms=50)
        await asyncio.sleep(0.1)


def slow_down_gradually(nodes, seconds, is_slow):
    """Ramp up the output delay, as a filling queue would. A sudden delay would look like an unresponsive node."""
    began, now = asyncio.get_running_loop().time(), asyncio.get_running_loop().time
    nodes.delay_output(lambda name: min(seconds, (now() - began) / 2) if is_slow(name) else 0)


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0.6, 3])
@simulated_nodes()
async def test_a_leader_whose_output_is_slow_gives_way(nodes, seconds):
    sick = nodes.leader()
    writer = asyncio.create_task(write_steadily(nodes, sick))
    slow_down_gradually(nodes, seconds, lambda name: name == sick)
    await until(lambda: nodes.ailments(sick), seconds=8)
    await until(lambda: not nodes.led_by(sick), seconds=10)
    writer.cancel()
    await asyncio.sleep(20)
    assert (nodes.ailments(sick), nodes.led_by(sick)) == (["slow_link"], [])
    for name in nodes.but(sick):
        assert (nodes.health(name)["state"], await nodes.ready(name)) == ("healthy", True)
    nodes.delay_output(lambda name: 0)
    await until(lambda: nodes.health(sick)["state"] == "healthy", seconds=80)


@pytest.mark.slow
@simulated_nodes()
async def test_nothing_moves_if_all_links_are_slow(nodes):
    before = terms(nodes)
    slow_down_gradually(nodes, 0.4, lambda name: True)
    for _ in range(20):
        await asyncio.sleep(1)
        assert [nodes.health(name)["state"] for name in nodes.names] == ["healthy"] * 3
    assert terms(nodes) == before


@pytest.mark.slow
@simulated_nodes()
async def test_each_node_is_tried_once_if_any_leader_fills_its_links(nodes):
    await nodes.on("n1", lambda node: node.admin.placement.set_settings({"rebalance": False}))
    before = terms(nodes)
    nodes.delay_output(lambda name: 0.6 * nodes[name].multiraft.leads(DEFAULT_SHARD))
    await asyncio.sleep(200)
    assert terms(nodes) == before + 2
    assert [nodes.health(name)["state"] for name in nodes.names] == ["healthy"] * 3


@simulated_nodes()
async def test_one_slow_link_makes_no_node_unhealthy(nodes):
    nodes.cluster.network.raft.slow_down("test", [(nodes.cluster.end_of("n1"), nodes.cluster.end_of("n2"))], 0.9)
    for _ in range(20):
        await asyncio.sleep(1)
        assert [nodes.ailments(name) for name in nodes.names] == [[]] * 3


@simulated_nodes()
async def test_an_isolated_node_reports_it_until_it_hears_a_peer(nodes):
    heal = nodes.cut("n1", "n2", "n3")
    await asyncio.sleep(10)
    assert [nodes.ailments(name) for name in nodes.names] == [["unreachable"], [], []]
    heal()
    await until(lambda: not nodes.ailments("n1"), seconds=10)


@pytest.mark.slow
@simulated_nodes()
async def test_a_dead_node_makes_no_other_unhealthy(nodes):
    nodes.cluster.pause("n3")
    for _ in range(20):
        await asyncio.sleep(1)
        assert [nodes.health(name)["state"] for name in ("n1", "n2")] == ["healthy"] * 2


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["pause", "kill", "partition"])
@simulated_nodes()
async def test_a_node_that_keeps_dropping_out_waits_longer_each_time(nodes, fault):
    cluster, loop = nodes.cluster, asyncio.get_running_loop()
    for number in range(5):
        await nodes.create(f"space{number}", "n1")
    victim = nodes.but(nodes.leader(META_SHARD))[0]
    waits = []
    for _ in range(4):
        await until(lambda: nodes.led_by(victim), seconds=60)
        if fault == "partition":
            end = nodes.cut(victim, *nodes.but(victim))
        else:
            getattr(cluster, fault)(victim)
            end = functools.partial(cluster.resume if fault == "pause" else cluster.start, victim)
        await asyncio.sleep(6)
        end()
        began = loop.time()
        await asyncio.sleep(3)
        assert nodes.ailments(victim) == (["dropouts"] if waits else [])
        assert [nodes.health(name)["state"] for name in nodes.but(victim)] == ["healthy"] * 2
        await until(lambda: nodes.led_by(victim), seconds=60)
        waits.append(loop.time() - began)
    assert all(wait >= least for wait, least in zip(waits, (5, 10, 20, 40), strict=True)), waits


@simulated_nodes()
async def test_a_node_gets_no_leaders_before_the_driver_has_seen_it_return(nodes, monkeypatch):
    """Its reports and gossip can arrive before its Raft connection to the driver's node is open again."""
    driver = nodes.leader(META_SHARD)
    victim = nodes.but(driver)[0]
    end = nodes.cluster.end_of(victim)
    nodes.cluster.pause(victim)
    await asyncio.sleep(8)
    nodes.cluster.network.raft.partition([nodes.cluster.end_of(driver)], [end])
    monkeypatch.setattr(HealthMonitor, "on_vitals", lambda *_: None)  # hides its probation from the node
    nodes.cluster.resume(victim)
    for _ in range(20):
        await asyncio.sleep(0.1)
        assert not nodes[driver].admin.placement.placement_service.driver.view.may_lead(end)


@simulated_nodes()
async def test_a_graceful_restart_is_no_drop_out(nodes):
    assert await nodes.cluster.stop("n3")
    await asyncio.sleep(3)
    await nodes.cluster.start_until_it_serves("n3", forget=None)
    for _ in range(5):
        await asyncio.sleep(1)
        assert nodes.health("n3")["state"] == "healthy"


@pytest.mark.slow
@pytest.mark.parametrize("offset_ms", [8 * HOUR_MS, -8 * HOUR_MS])
@simulated_nodes()
async def test_the_store_keeps_the_time_of_most_clocks(nodes, offset_ms):
    sick = nodes.leader()
    right = nodes[nodes.but(sick)[0]].clock
    await nodes.put(sick)
    nodes[sick].clock.offset_ms = offset_ms
    for _ in range(40):
        await asyncio.sleep(0.25)
        assert abs((await nodes.put(sick)).stamp - right.wall_ms()) < 100
    assert (nodes.ailments(sick), nodes.led_by(sick)) == (["clock"], [])
    assert abs(nodes[sick].multiraft.environment.cluster_time.clock.wall_ms() - right.wall_ms()) < 100
    nodes[sick].clock.offset_ms = 0
    await until(lambda: nodes.health(sick)["state"] == "recovering", seconds=2)
    await until(lambda: nodes.health(sick)["state"] == "healthy", seconds=7)


@simulated_nodes()
async def test_clocks_that_are_all_set_at_once_make_no_node_unhealthy(nodes):
    for name in nodes.names:
        nodes[name].clock.offset_ms = HOUR_MS
    for _ in range(20):
        await asyncio.sleep(0.5)
        assert [nodes.health(name)["state"] for name in nodes.names] == ["healthy"] * 3


@pytest.mark.slow
@simulated_nodes(joining=1)
async def test_replicas_leave_a_full_disk_and_stay_away(nodes):
    full = nodes.leader()
    nodes.cluster.machines[full].full = True
    await until(lambda: not nodes.led_by(full), seconds=3)
    await until(lambda: not nodes[full].multiraft.core.replicas, seconds=30)
    await asyncio.sleep(20)
    assert (nodes.ailments(full), nodes[full].multiraft.core.replicas) == (["disk_full"], {})
    await nodes.put(full)


@pytest.mark.slow
@simulated_nodes(joining=2)
async def test_a_node_is_not_ready_while_a_route_names_a_dead_leader(nodes):
    await nodes.create("second", "n1")
    await asyncio.sleep(5)
    shard = max(group for name in nodes.names for group in nodes[name].multiraft.core.replicas)
    await nodes.on("n1", lambda node: node.admin.placement.set_settings({"rebalance": False}))
    spared = [name for name in nodes.holders(shard) if name != nodes.leader(shard)]
    doomed = [nodes.leader(shard), min(spared, key=lambda name: name in nodes.holders())]
    assert len(set(doomed) & set(nodes.holders())) <= 1, "the default keyspace must keep its majority"
    nodes.cluster.kill(*doomed)
    for _ in range(3):
        await asyncio.sleep(2)
        for name in nodes.but(*doomed):
            assert (await nodes.ready(name), await nodes.ready(name, partial=True)) == (False, True)


@pytest.mark.parametrize("fault", ["kill", "pause"])
@simulated_nodes()
async def test_can_stop_knows_of_a_failure_at_once(nodes, fault):
    failing, other = nodes.but(nodes.leader(META_SHARD))
    assert await nodes.can_stop(other)
    getattr(nodes.cluster, fault)(failing)
    assert not await nodes.can_stop(other)


@pytest.mark.slow
@simulated_nodes()
async def test_a_restarted_node_counts_only_once_it_has_caught_up(nodes, monkeypatch):
    leader, on_messages = nodes.leader(), MultiRaft.on_messages
    late, other = nodes.but(leader)

    def without_entries(multiraft, node, messages):
        if multiraft.environment.config.name == late:
            messages = [
                one for one in messages if one.group != DEFAULT_SHARD or not getattr(one.message, "entries", ())
            ]
        on_messages(multiraft, node, messages)

    assert await nodes.cluster.stop(late)
    await nodes.put(leader)
    with monkeypatch.context() as slow_link:
        slow_link.setattr(MultiRaft, "on_messages", without_entries)
        await nodes.cluster.start_until_it_serves(late, forget=None)
        await asyncio.sleep(15)
        assert await nodes.ready(late, partial=True)
        assert not await nodes.ready(late)
        assert [await nodes.can_stop(name) for name in (late, other)] == [True, False]
    await asyncio.sleep(5)
    assert await nodes.ready(late)
    assert await nodes.can_stop(other)


@pytest.mark.slow
@pytest.mark.parametrize("unreported", ["shard", "node"])
@simulated_nodes()
async def test_a_new_driver_decides_nothing_about_a_shard_that_it_has_not_heard_of(nodes, monkeypatch, unreported):
    await nodes.on("n1", lambda node: node.admin.placement.set_settings({"rebalance": False}))
    await nodes.on("n1", lambda node: node.admin.keyspaces.create("single", 1))
    shard = max(group for name in nodes.names for group in nodes[name].multiraft.core.replicas)
    (holder,) = nodes.holders(shard)
    hear = PlacementDriver.hear

    def hear_less(driver, report):
        if unreported == "node" and report.node == nodes[holder].multiraft.environment.node:
            return False
        led = tuple(one for one in report.led if one.descriptor.id != shard)
        return hear(driver, msgspec.structs.replace(report, led=led))

    monkeypatch.setattr(PlacementDriver, "hear", hear_less)
    successor = nodes.but(holder, nodes.leader(META_SHARD))[0]
    await nodes.on("n1", lambda node: node.admin.transfer(META_SHARD, successor))
    for _ in range(8 if unreported == "shard" else 15):
        await asyncio.sleep(1)
        assert not await nodes.can_stop(holder)
    with pytest.raises(Unavailable):
        await nodes.on("n1", lambda node: node.admin.placement.take_off(shard, holder))


@pytest.mark.parametrize("leads", [False, True])
@simulated_nodes()
async def test_a_freshly_partitioned_node_denies_no_keyspace(nodes, leads):
    driver = nodes.leader(META_SHARD)
    alone = driver if leads else nodes.but(driver)[0]

    async def find(name):
        return await nodes.on(alone, lambda node: node.admin.keyspaces.find(name))

    with pytest.raises(NotFound):
        await find("new")
    nodes.cut(alone, *nodes.but(alone))
    if leads:
        await asyncio.sleep(1.05)  # no other node can create one within an election timeout
    outcomes = await asyncio.gather(*(find("new") for _ in range(20)), return_exceptions=True)
    assert {type(outcome) for outcome in outcomes} == {Unavailable}

"""The effect of each fault on the simulated cluster, and the cluster's recovery from it.

The cluster has no delay or loss. The test, not a seed, chooses when and where each fault is injected.
"""

import asyncio
import random

import pytest

from jepsen.memory.environment import MemoryEnvironment
from jepsen.sim.cluster import ADMIN_SECONDS_MAX, Forget, SimCluster, SimulationError, until
from jepsen.sim.convergence import missing
from jepsen.sim.faults import FAULTS, Attack
from jepsen.sim.faults.pages import PAGE_KEYS_MAX, damage_page
from jepsen.sim.wire import dial
from kvstore.base.errors import StorageFault, Unavailable
from kvstore.base.ids import DEFAULT_SHARD, META_SHARD
from kvstore.client.connection import ConnectionLost
from kvstore.storage import records
from kvstore.storage.keys import COMMIT, DATA, INVENTORY, LogKind, image_key, log_key
from tests.jepsen.simulations import flushed, in_cluster, write


def test_a_damaged_record_of_the_members_is_healed() -> None:
    """A background task reads the record first. The node must recreate the replica, not exit on every start."""

    async def damage(cluster: SimCluster, attack: Attack) -> None:
        await flushed(cluster)
        cluster.kill("n2")
        env = cluster.machines["n2"].disk.state_env
        members = [key for key in env.current.keys if key.startswith(DATA) and b"members/" in key]
        assert len(members) == 3
        env.flip(members[0], -1)
        await cluster.start_until_it_serves("n2", forget=Forget.NEVER)
        await attack.regain("n2")
        node = cluster.machines["n2"].node
        assert node is not None
        findings = node.multiraft.environment.disk_health.findings
        assert [(one.shard, one.repair) for one in findings] == [(META_SHARD, "rebuilt")]
        assert node.metrics.damaged_records >= 1  # the scrub may meet it too

    in_cluster(damage)


def test_a_damaged_entry_from_which_the_flushed_state_continues_is_no_loss() -> None:
    """The flushed state covers the entry and later entries follow. The node starts and recovers any other loss."""

    async def damage(cluster: SimCluster, attack: Attack) -> None:
        await write(cluster, 5)
        await flushed(cluster)
        await write(cluster, 5)
        cluster.kill("n2")
        disk = cluster.machines["n2"].disk
        disk.settle()
        for shard in (META_SHARD, DEFAULT_SHARD):
            image = records.decode_image(key := image_key(shard), disk.state_env.current.data[key])
            disk.log_env.flip(log_key(shard, LogKind.ENTRY, image.applied_index), -1)
        await cluster.start_until_it_serves("n2", forget=Forget.NEVER)
        await attack.regain("n2")
        assert cluster.machines["n2"].lives == 2

    in_cluster(damage)


def test_a_bad_page_changes_adjacent_records_to_nothing_or_to_their_past() -> None:
    earlier = {b"d%02d" % number: b"old" for number in range(0, 40, 2)}
    now = {b"d%02d" % number: b"new" for number in range(0, 40, 3)}
    changes = set()
    for seed in range(50):
        env = MemoryEnvironment()
        with env.begin(write=True) as txn:
            txn.cursor().putmulti(now.items())
        reader = env.begin()
        _, hit = damage_page(env, earlier, random.Random(seed))
        after = dict(reader.version.data)
        assert env.current.keys == sorted(after)
        assert hit == sorted(key for key in {*now, *after} if now.get(key) != after.get(key))
        assert 0 < sum(hit[0] <= key <= hit[-1] for key in {*now, *after}) <= PAGE_KEYS_MAX
        changes |= {(now.get(key), after.get(key)) for key in hit}
    assert changes == {(b"new", None), (None, b"old"), (b"new", b"old")}


@pytest.mark.parametrize("lost", [COMMIT, INVENTORY + b"\xff"], ids=["commit record", "block"])
def test_a_node_with_a_damaged_file_starts_again_by_itself(lost: bytes) -> None:
    """Its last flush, while it stops, meets the damage again."""

    async def damage(cluster: SimCluster, attack: Attack) -> None:
        await flushed(cluster)
        machine = cluster.machines["n2"]
        version = machine.disk.state_env.current
        del version.data[lost]
        version.keys.remove(lost)
        await write(cluster, 200)
        await until(lambda: None if machine.lives == 2 else "it has not started again", seconds=60.0)
        await attack.regain("n2")
        assert "state/data.mdb is damaged" in machine.reported

    in_cluster(damage)


@pytest.mark.parametrize(
    ("error", "complaints"), [(Unavailable("this node does not lead it"), 0), (ValueError("a bug"), 1)]
)
def test_late_admin_rejections_are_ignored_and_other_errors_reported(error: Exception, complaints: int) -> None:
    """A rejection that arrives after the timeout is ignored. Any other exception is still reported."""

    async def fail() -> None:
        await asyncio.sleep(ADMIN_SECONDS_MAX + 1.0)
        raise error

    async def late(cluster: SimCluster, attack: Attack) -> None:
        assert await cluster.administer("n1", fail()) == "no answer"
        await asyncio.sleep(2.0)
        assert [one["exception"] for one in cluster.loop.complaints] == [error] * complaints
        cluster.loop.complaints.clear()

    in_cluster(late)


def test_no_node_loses_data_until_a_move_has_completed() -> None:
    """The placement driver and the move may each remove a replica from an over-replicated shard. Permanently killing a
    node at that point would destroy the majority."""

    async def move(cluster: SimCluster, attack: Attack) -> None:
        await cluster.start_until_it_serves(cluster.join(), forget=Forget.NEVER)
        fault, other = FAULTS["move"](attack, random.Random(1)), FAULTS["wipe"](attack, random.Random(2))
        moved = None
        while moved is None:  # the shard is random, and the meta group is already on every node
            moved = await fault.inject()
        assert isinstance(moved, list)
        assert moved[3] == ["done", "done"]
        assert [*attack.losing] == [moved[2]]
        assert other.lose() is None
        await fault.heal()
        assert not attack.losing
        assert not attack.busy

    in_cluster(move)


@pytest.mark.parametrize("name", ["pause", "kill-voter"])
def test_a_node_killed_during_another_fault_runs_after_it(name: str) -> None:
    async def overlap(cluster: SimCluster, attack: Attack) -> None:
        fault, everybody = FAULTS[name](attack, random.Random(1)), FAULTS["kill-all"](attack, random.Random(2))
        await fault.inject()
        assert fault.targets
        await everybody.inject()
        await everybody.heal()
        await fault.heal()
        assert cluster.running == cluster.names
        await cluster.wait_started()

    in_cluster(overlap)


def test_a_node_is_killed_when_it_has_just_stopped() -> None:
    async def overlap(cluster: SimCluster, attack: Attack) -> None:
        machine = cluster.machines["n2"]
        stopping = asyncio.create_task(cluster.stop("n2"))
        await until(lambda: None if machine.stopped else "it does not stop", seconds=10.0)
        cluster.kill("n2")
        await stopping
        cluster.start("n2")

    in_cluster(overlap)


def test_a_cut_hides_only_as_long_as_it_lasts_that_a_process_has_died() -> None:
    """A machine resets connections that it does not know. Otherwise each forwarded read would wait for its deadline
    even after the cluster has recovered."""

    async def kill(cluster: SimCluster, attack: Attack) -> None:
        caller = cluster.machines["n1"].node
        assert caller is not None
        connection = await dial(cluster.network, cluster.machines["n2"].address, caller.net)
        way = str(cluster.end_of("n2")), str(cluster.end_of("n1"))
        cluster.network.cut([way])
        cluster.kill("n2")
        cluster.start("n2")
        receiving = asyncio.create_task(connection.receive())
        await asyncio.sleep(1.0)
        assert not receiving.done()
        cluster.network.heal([way])
        with pytest.raises(ConnectionLost):
            await asyncio.wait_for(receiving, 1.0)

    in_cluster(kill)


def test_a_node_that_has_joined_must_not_end_by_itself() -> None:
    """A node may exit only while its join is being rejected."""

    async def end(cluster: SimCluster, attack: Attack) -> None:
        fault = FAULTS["membership"](attack, random.Random(1))
        joined = str(await fault.inject())
        cluster.machines[joined].disk.failure = StorageFault("by nobody's order")
        await flushed(cluster)
        await fault.heal()

    with pytest.raises(SimulationError, match=r"n4\.1 exited unexpectedly"):
        in_cluster(end)


def test_unreachable_nodes_do_not_count_as_recovered() -> None:
    """Otherwise a second node could lose its data before the first has recovered."""

    async def darken(cluster: SimCluster, attack: Attack) -> None:
        await write(cluster, 5)
        cluster.kill(*cluster.names)
        assert missing(cluster, {}) == "n1 is not serving"
        cluster.start(*cluster.names)

    in_cluster(darken)


def test_a_wiped_node_is_another_one_under_its_name() -> None:
    async def wipe(cluster: SimCluster, attack: Attack) -> None:
        await write(cluster, 20)
        before = cluster.end_of("n3")
        cluster.kill("n3")
        cluster.machines["n3"].wipe()
        await cluster.start_until_it_serves("n3", forget=Forget.AT_ONCE)
        await attack.regain("n3")
        assert cluster.end_of("n3") not in (before, None)

    in_cluster(wipe)


def test_a_node_whose_disk_hangs_leads_nothing_until_it_is_well() -> None:
    """The placement driver, which balances leaders, also knows that the node may not lead."""

    async def hang(cluster: SimCluster, attack: Attack) -> None:
        sick = cluster.leader(DEFAULT_SHARD)
        assert sick is not None

        def may_lead() -> bool:
            driver = cluster.machines[cluster.leader(META_SHARD) or ""].node
            assert driver is not None
            return driver.admin.placement.placement_service.driver.view.may_lead(cluster.end_of(sick) or "")

        machine = cluster.machines[sick]
        well, machine.disk_seconds = machine.disk_seconds, (30.0, 30.0)
        began = cluster.loop.time()
        while (asked := cluster.loop.time()) < began + 25.0:
            await write(cluster, 1)
            assert cluster.loop.time() - asked < 3.0
            if asked > began + 5.0:
                assert sick not in (cluster.leader(META_SHARD), cluster.leader(DEFAULT_SHARD))
                assert not may_lead()
            await asyncio.sleep(0.5)
        machine.disk_seconds = well
        await asyncio.sleep(20.0)
        assert may_lead()

    in_cluster(hang)

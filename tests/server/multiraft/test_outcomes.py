"""Request outcomes on simulated nodes under leader changes, resource limits and membership changes."""

import asyncio
import gc
from typing import Any, Never

import pytest

from jepsen.memory.stores import MemoryStateStore
from kvstore.base.errors import Code
from kvstore.operations import Found, Put
from kvstore.server.multiraft import driver as driver_module
from kvstore.server.multiraft import flush as flush_module
from kvstore.server.placement.execution.replica_change import ReplicaChange
from kvstore.server.replica import environment as environment_module
from kvstore.server.replica import read_queue as reads_module
from kvstore.server.replica.replica import Replica
from kvstore.server.state.shard import ShardState
from kvstore.storage.protocol import LogWrite, ReplicaIdentity
from kvstore.wire.stream import Refused, Results
from raft import RawNode
from tests.server.replica.world import SHARD, Answer, SimNode, World, simulated


def refused(answer: Answer) -> Refused:
    assert isinstance(answer, Refused), answer
    return answer


def value(answer: Answer) -> bytes | None:
    assert isinstance(answer, Results), answer
    (found,) = answer.results
    assert found is None or isinstance(found, Found)
    return None if found is None else found.value


# -- leader changes


@simulated
async def test_replaced_proposal_is_refused_definitely() -> None:
    """The rejection is definite only once an entry of another term has been applied at the proposal's index."""
    async with World() as world:
        old = await world.leader()
        world.isolate(old)
        pending = old.put(b"k", b"lost", timeout_ms=60_000)
        new = await world.leader(among=world.others(old))
        assert isinstance(await new.put(b"k", b"kept"), Results)
        assert not pending.done()
        world.network.heal()
        answer = refused(await pending)
        assert (answer.code, answer.definite) == (Code.NOT_LEADER, True)
        assert value(await new.get(b"k")) == b"kept"


@simulated
async def test_proposal_that_the_next_leader_commits_is_acknowledged() -> None:
    """The followers have the entry; only their acknowledgements were lost."""
    async with World() as world:
        old = await world.leader()
        world.network.cut([one.node for one in world.others(old)], [old.node])
        pending = old.put(b"k", b"kept", timeout_ms=60_000)
        new = await world.leader(among=world.others(old))
        assert value(await new.get(b"k")) == b"kept"
        assert not pending.done()
        world.network.heal()
        assert isinstance(await pending, Results)


@simulated
async def test_deadline_of_a_pending_proposal_says_unknown() -> None:
    async with World() as world:
        loop = asyncio.get_running_loop()
        old = await world.leader()
        world.isolate(old)
        began = loop.time()
        answer = refused(await old.put(b"k", b"v", timeout_ms=500))
        assert (answer.code, answer.definite) == (Code.TIMEOUT, False)
        assert 0.5 <= loop.time() - began <= 0.65


@simulated
async def test_deposed_leader_gives_up_writes_with_a_session_early() -> None:
    """Clients can safely retry such writes elsewhere. A write without a session must wait for the applied entry."""
    async with World() as world:
        loop = asyncio.get_running_loop()
        old = await world.leader()
        world.isolate(old)
        began = loop.time()
        plain = old.put(b"k", b"1", timeout_ms=60_000)
        again = old.mutate(Put(1, b"k", b"2"), timeout_ms=60_000, session=b"s" * 16)
        answer = refused(await again)
        assert (answer.code, answer.definite) == (Code.TIMEOUT, False)
        assert loop.time() - began < 1.5  # just over two election timeouts
        new = await world.leader(among=world.others(old))
        assert isinstance(await new.mutate(Put(1, b"k", b"2"), session=b"s" * 16), Results)
        assert not plain.done()
        world.network.heal()
        assert refused(await plain).definite
        assert value(await new.get(b"k")) == b"2"


@simulated
async def test_read_at_a_partitioned_leader_ends_definitely_in_time() -> None:
    async with World() as world:
        loop = asyncio.get_running_loop()
        old = await world.leader()
        world.isolate(old)
        began = loop.time()
        answer = refused(await old.get(b"k", timeout_ms=200))
        assert answer.definite
        assert answer.code in (Code.UNAVAILABLE, Code.NOT_LEADER)
        assert loop.time() - began <= 0.35


@simulated
async def test_every_request_is_answered_at_a_stop_and_later_ones_at_once() -> None:
    async with World() as world:
        old = await world.leader()
        world.isolate(old)
        proposed = old.put(b"k", b"v")
        await asyncio.sleep(0.1)
        staged, waiting = old.put(b"k", b"w"), old.get(b"k")
        await old.multiraft.close()
        assert not refused(await proposed).definite
        assert refused(await staged).definite
        assert refused(await waiting).definite
        late = old.put(b"k", b"x")
        assert late.done()
        assert refused(late.result()).code == Code.UNAVAILABLE
        assert old.get(b"k").done()


@simulated
async def test_random_leader_changes_answer_every_write_truly() -> None:
    """Write to every leader under random partitions. Acknowledged writes apply once, and rejected ones never."""
    async with World(seed=3) as world:
        acknowledged: list[bytes] = []
        unrefused: list[bytes] = []
        pending: dict[bytes, asyncio.Future[Answer]] = {}
        for number in range(400):
            for node in world.leaders():
                key = b"%s-%d" % (node.name.encode(), number)
                pending[key] = node.put(key, b"v", timeout_ms=world.rng.choice((100, 1_000, 5_000)))
            await asyncio.sleep(world.rng.uniform(0.0, 0.08))
            if number % 40 == 20:
                world.isolate(world.rng.choice(list(world.nodes.values())))
            elif number % 40 == 39:
                world.network.heal()
        world.network.heal()
        leader = await world.leader()
        outcomes = {key: await future for key, future in pending.items()}
        for key, answer in outcomes.items():
            present = value(await leader.get(key)) is not None
            if isinstance(answer, Results):
                acknowledged.append(key)
                assert present, key
            elif answer.definite:
                unrefused.append(key)
                assert not present, key
        assert len(acknowledged) > 100
        assert unrefused


# -- limits


@simulated
async def test_overloaded_at_each_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    async with World() as world:
        leader = await world.leader()

        async def code_of(future: asyncio.Future[Answer]) -> int:
            answer = refused(await future)
            assert answer.definite
            assert answer.retry_after_ms > 0
            return answer.code

        with monkeypatch.context() as patch:
            patch.setattr("kvstore.server.replica.backlog.STAGED_BYTES_MAX", 0)
            assert await code_of(leader.put(b"k", b"v" * 20_000)) == Code.OVERLOADED
        with monkeypatch.context() as patch:
            patch.setattr(reads_module, "PENDING_READS_MAX", 0)
            assert await code_of(leader.get(b"k")) == Code.OVERLOADED
        assert isinstance(await leader.put(b"k", b"v"), Results)
        for limit in ((leader.environment.memory, "table_bytes_max"), (environment_module, "MEMTABLE_COMMANDS_MAX")):
            with monkeypatch.context() as patch:
                patch.setattr(*limit, 0)
                assert await code_of(leader.put(b"k", b"v")) == Code.OVERLOADED
        assert isinstance(await leader.put(b"k", b"v"), Results)


@simulated
async def test_overloaded_when_too_much_is_uncommitted() -> None:
    async with World() as world:
        leader = await world.leader()
        world.isolate(leader)
        futures = []
        for _ in range(90):
            futures.append(leader.put(b"k", b"v" * 1_000_000, timeout_ms=2_000))
            await asyncio.sleep(0)
            await asyncio.sleep(0)
        codes = [refused(await future).code for future in futures]
        assert codes[0] == Code.TIMEOUT
        assert codes[-1] == Code.OVERLOADED


@simulated
async def test_full_disk_takes_deletes_only() -> None:
    async with World() as world:
        leader = await world.leader()
        assert isinstance(await leader.put(b"k", b"v"), Results)
        leader.environment.disk_full = True
        assert refused(await leader.put(b"k", b"w")).code == Code.DISK_FULL
        assert isinstance(await leader.delete(b"k"), Results)
        leader.environment.disk_full = False
        assert isinstance(await leader.put(b"k", b"w"), Results)


# -- reads


@simulated
async def test_stale_read_reports_an_age_that_is_never_too_young() -> None:
    async with World() as world:
        loop = asyncio.get_running_loop()
        leader = await world.leader()
        assert isinstance(await leader.put(b"k", b"1"), Results)
        follower = world.others(leader)[0]
        assert value(await follower.get(b"k", max_staleness_ms=1_000)) == b"1"
        world.isolate(follower)
        await asyncio.sleep(0.3)  # messages in flight have arrived or are held
        before = loop.time()
        assert isinstance(await leader.put(b"k", b"2"), Results)
        await asyncio.sleep(1.0)
        answer = await follower.get(b"k", max_staleness_ms=60_000)
        assert value(answer) == b"1"
        assert isinstance(answer, Results)
        assert answer.age_ms >= (loop.time() - before) * 1_000
        assert refused(await follower.get(b"k", max_staleness_ms=500, timeout_ms=300)).definite
        world.network.heal()
        await asyncio.sleep(2.0)
        assert value(await follower.get(b"k", max_staleness_ms=500)) == b"2"


@pytest.mark.parametrize("seed", range(3))
def test_lease_reads_are_never_old(seed: int) -> None:
    """The partitioned old leader is read continuously while the other nodes elect a new leader and write."""

    @simulated
    async def body() -> None:
        async with World(seed=seed, read_mode="lease") as world:
            old = await world.leader()
            assert isinstance(await old.put(b"k", b"1"), Results)
            await asyncio.sleep(0.2)
            rounds = old.environment.metrics.reads_linearizable
            local = old.get(b"k")
            assert local.done()  # served by the leader lease, without a ReadIndex round
            assert old.environment.metrics.reads_linearizable == rounds + 1
            world.isolate(old)
            written = False
            others = world.others(old)
            for _ in range(2_000):
                answer = old.get(b"k", timeout_ms=5)
                if answer.done() and isinstance(answer.result(), Results):
                    assert not written, "the lease outlived the election of another leader"
                for node in world.leaders(among=others):
                    if not written and isinstance(await node.put(b"k", b"2", timeout_ms=100), Results):
                        written = True
                await asyncio.sleep(0.002)
                if written and not old.multiraft.leads(SHARD):
                    break
            assert written

    body()


# -- replica addition, removal and failure


async def _remove(world: World, name: str) -> None:
    await ReplicaChange((await world.leader()).multiraft, SHARD, timeout_seconds=10).remove(world.nodes[name].node)


async def _add(world: World, node: SimNode) -> None:
    await ReplicaChange((await world.leader()).multiraft, SHARD, timeout_seconds=10).add(node.node)


def _voters(node: SimNode) -> tuple[int, ...]:
    return node.replica.raw.conf_state.voters


@simulated
async def test_removed_replica_is_destroyed_and_never_rises_again(monkeypatch: pytest.MonkeyPatch) -> None:
    async with World() as world:
        leader = await world.leader()
        assert isinstance(await leader.put(b"k", b"v"), Results)
        gone = world.others(leader)[0]
        replica_id = gone.replica.replica_id
        await _remove(world, gone.name)
        await world.until(lambda: gone.replica.removed)
        await asyncio.sleep(2.0)  # its vote may still be needed if a member crashes now
        assert SHARD in gone.multiraft.core.replicas
        monkeypatch.setattr(driver_module, "removal_linger_ms", lambda config: 0)  # flushes are an hour apart here
        await world.until(lambda: SHARD not in gone.multiraft.core.replicas)
        assert gone.multiraft.core.tombstones == {SHARD: replica_id}
        await asyncio.sleep(0.1)
        assert SHARD not in gone.states.shards()
        await gone.crash()
        await gone.boot()
        gone.multiraft.lifecycle.admit(SHARD, replica_id)
        await asyncio.sleep(1.0)
        assert SHARD not in gone.multiraft.core.replicas
        await _add(world, gone)  # the node may rejoin as a new replica
        assert gone.replica.replica_id > replica_id
        assert gone.replica.replica_id in _voters(leader)


def _unflushed(node: SimNode) -> int:
    return node.states._tables.count_unflushed(b"", b"\xff")


@pytest.mark.parametrize("disk_full", [False, True])
@simulated
async def test_a_range_with_many_unflushed_keys_is_flushed_before_it_is_forgotten(
    monkeypatch: pytest.MonkeyPatch, disk_full: bool
) -> None:
    """Dropping 100,000 unflushed keys at once would block the event loop for 60 ms.

    A full disk is the exception: it has no room for the flush, and the deletion frees space.
    """
    monkeypatch.setattr(MemoryStateStore, "forgotten_at_once", 2)
    async with World() as world:
        leader = await world.leader()
        for number in range(5):
            await leader.put(b"k%d" % number, b"v")
        gone = world.others(leader)[0]
        await world.until(lambda: _unflushed(gone) == 5)  # flushes are an hour apart here
        gone.environment.disk_full = disk_full
        forgotten: list[int] = []
        destroy = gone.multiraft.lifecycle.destroy

        def watched(replica: Replica) -> None:
            forgotten.append(_unflushed(gone))
            destroy(replica)

        monkeypatch.setattr(gone.multiraft.lifecycle, "destroy", watched)
        await _remove(world, gone.name)
        await world.until(lambda: gone.replica.removed)
        monkeypatch.setattr(driver_module, "removal_linger_ms", lambda config: 0)
        await world.until(lambda: SHARD not in gone.multiraft.core.replicas)
        assert forgotten == [5 if disk_full else 0]


@simulated
async def test_a_replica_that_leaves_is_gone_without_the_collector() -> None:
    """Each removed replica would leave 50 objects to the garbage collector, whose pass would block the event loop."""

    def held() -> int:
        return sum(type(one) in (Replica, RawNode, ShardState) for one in gc.get_objects())

    async with World() as world:
        leader = await world.leader()
        await leader.put(b"k", b"v")
        await leader.get(b"k")
        gc.collect()
        gc.disable()
        try:
            before = held()
            for left, node in enumerate((world.others(leader)[0], leader), 1):
                node.multiraft.lifecycle.destroy(node.replica)
                await asyncio.sleep(1.0)
                assert held() == before - 3 * left
        finally:
            gc.enable()


@simulated
async def test_two_additions_to_a_node_are_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """The second addition checks the members before the first is applied, and then waits for it.

    This happens when a new leader finds its predecessor's proposal in its log. A shard with two replicas on one node
    would crash every placement driver that learned of it.
    """
    async with World(nodes=3, spare=1) as world:
        leader, new = await world.leader(), world.nodes["d"]
        first, second = [ReplicaChange(leader.multiraft, SHARD, timeout_seconds=10) for _ in range(2)]
        settled = second._settled

        async def once_the_first_is_done() -> Replica:
            await first.add_learner(new.node)
            return await settled()

        monkeypatch.setattr(second, "_settled", once_the_first_is_done)
        await second.add_learner(new.node)
        assert leader.replica.state is not None
        assert [one.node for one in leader.replica.state.descriptor.replicas].count(new.node) == 1


@simulated
async def test_a_learner_whose_node_is_gone_gets_no_vote() -> None:
    """The learner catches up and then crashes.

    If it were promoted, no majority could leave the joint configuration, and the shard would accept no writes until the
    node returned.
    """
    async with World(nodes=1, spare=1) as world:
        leader, new = await world.leader(), world.nodes["b"]
        await ReplicaChange(leader.multiraft, SHARD, timeout_seconds=10).add_learner(new.node)

        def has_all() -> bool:
            replica = new.multiraft.core.replicas.get(SHARD)
            return replica is not None and replica.raw.commit == leader.replica.raw.commit

        await world.until(has_all)
        await new.crash()
        await world.until(lambda: not leader.multiraft.core.liveness.is_alive(new.node))
        with pytest.raises(TimeoutError):
            await ReplicaChange(leader.multiraft, SHARD, timeout_seconds=10).promote(new.node)
        assert isinstance(await leader.put(b"k", b"v"), Results)
        await new.boot()
        await ReplicaChange(leader.multiraft, SHARD, timeout_seconds=10).promote(new.node)
        assert len(_voters(leader)) == 2


@simulated
async def test_new_replica_survives_a_snapshot_of_before_its_addition() -> None:
    """The configuration changes between the snapshot and its addition omit the replica, but do not remove it."""
    async with World(nodes=3, spare=1) as world:
        leader = await world.leader()
        leader.multiraft.flusher.begin()
        await world.until(lambda: not leader.multiraft.flusher.in_flight)
        flushed = leader.states.shards()[SHARD].applied_index
        gone = world.others(leader)[0]
        await _remove(world, gone.name)
        for number in range(12):  # enough data to put the removal and the addition in different messages
            assert isinstance(await leader.put(b"%d" % number, b"v" * 900_000), Results)
        new = world.nodes["d"]
        await _add(world, new)
        assert leader.states.shards()[SHARD].applied_index == flushed
        assert not new.multiraft.core.tombstones
        assert new.replica.replica_id in _voters(leader)
        await world.until(lambda: new.replica.state is not None and new.replica.state.get(b"11") is not None)


@simulated
async def test_failed_assertion_while_applying_stops_only_that_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    async with World() as world:
        leader = await world.leader()

        def broken(*_: Any) -> Never:
            raise AssertionError("made up")

        monkeypatch.setattr(leader.multiraft.core.applier, "_apply_writes", broken)
        answer = refused(await leader.put(b"k", b"v"))
        assert (answer.code, answer.definite) == (Code.TIMEOUT, False)
        assert "made up" in leader.replica.failed
        assert not leader.multiraft.leads(SHARD)
        assert not leader.fatal
        route = leader.replica.route()
        assert route is not None
        assert route.leader is None
        for late in (leader.put(b"k", b"v"), leader.get(b"k")):
            assert refused(await late).code == Code.UNAVAILABLE
        new = await world.leader(among=world.others(leader))
        assert value(await new.get(b"k")) == b"v"  # committed regardless
        assert not leader.multiraft.core.replicas[1].failed
        assert leader.multiraft.core.role_counts()["failed"] == 1


@simulated
async def test_failed_assertion_in_a_tick_ends_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """The event loop would only log the error and stop ticking, leaving a node that appears alive."""
    async with World() as world:
        node = await world.leader()
        error = AssertionError("made up")

        def broken(_: int, *, defer_campaign: bool) -> Never:
            raise error

        monkeypatch.setattr(node.replica, "tick", broken)
        await world.until(lambda: node.fatal == [error])
        complaints = asyncio.get_running_loop().complaints  # type: ignore[attr-defined]
        assert [one["exception"] for one in complaints] == [error]
        complaints.clear()
        await world.leader(among=world.others(node))


@simulated
async def test_damaged_replica_does_not_vote_until_it_is_healed() -> None:
    async with World() as world:
        leader = await world.leader()
        for number in range(10):
            assert isinstance(await leader.put(b"%d" % number, b"v"), Results)
        damaged, other = world.others(leader)
        replica_id = damaged.replica.replica_id
        await damaged.crash()
        damaged.open()
        identity = ReplicaIdentity(replica_id=replica_id, damaged_at=5)
        written = asyncio.get_running_loop().create_future()
        damaged.log.open_group(SHARD, verify_from=0)
        damaged.log.submit([LogWrite(group=SHARD, identity=identity)], lambda: written.set_result(None))
        await written
        damaged.log.close()
        damaged.states.close()
        world.isolate(leader)
        await damaged.boot()
        assert damaged.replica.raw.barred
        await asyncio.sleep(5.0)
        assert not world.leaders(among=[damaged, other])  # the only possible voter for `other` is barred
        world.network.heal()
        await world.until(lambda: not damaged.replica.raw.barred)
        await world.until(lambda: damaged.log.groups()[SHARD].damaged_at == 0)
        assert not damaged.replica.healing.damaged
        await asyncio.sleep(0.1)  # let the cleared mark become durable
        await damaged.crash()
        await damaged.boot()
        assert not damaged.replica.raw.barred


@simulated
async def test_crash_of_all_keeps_what_was_acknowledged() -> None:
    async with World(flush_interval_ms=200) as world:
        leader = await world.leader()
        answers = await asyncio.gather(*(leader.put(b"%d" % number, b"v") for number in range(50)))
        assert all(isinstance(answer, Results) for answer in answers)
        for node in world.nodes.values():
            await node.crash()
        for node in world.nodes.values():
            await node.boot()
        leader = await world.leader()
        for number in range(50):
            assert value(await leader.get(b"%d" % number)) == b"v"


@simulated
async def test_follower_that_was_away_for_long_gets_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flush_module, "LOG_KEEP_BYTES", 1_000)
    async with World(flush_interval_ms=100) as world:
        leader = await world.leader()
        away = world.others(leader)[0]
        await away.crash()
        for number in range(60):
            assert isinstance(await leader.put(b"%d" % number, b"v" * 200), Results)
            await asyncio.sleep(0.02)
        await asyncio.sleep(0.5)
        assert leader.replica.log.first_index() > 20
        await away.boot()
        await world.until(lambda: away.environment.metrics.snapshots_installed == 1)
        await world.until(lambda: away.replica.raw.applied == leader.replica.raw.commit)
        assert value(await away.get(b"59", max_staleness_ms=5_000)) == b"v" * 200
        assert not away.replica.failed
        assert isinstance(await leader.put(b"more", b"v"), Results)


@pytest.mark.slow
@pytest.mark.parametrize("breaks_off", [False, True])
def test_a_replica_that_is_removed_under_a_snapshot_goes_behind_it(
    breaks_off: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The removal notice is a member's reply to an earlier vote request.

    If the replica were destroyed at once, the next snapshot chunk would crash the node.
    """
    monkeypatch.setattr(flush_module, "LOG_KEEP_BYTES", 1_000)

    @simulated
    async def body() -> None:
        async with World(flush_interval_ms=100) as world:
            leader = await world.leader()
            away = world.others(leader)[0]
            await away.crash()
            for number in range(20):
                assert isinstance(await leader.put(b"%d" % number, b"v" * 100_000), Results)
            await asyncio.sleep(0.5)
            leader.transport._bucket.set_rate(500_000, burst=0)  # 4 s
            await away.boot()
            await world.until(lambda: SHARD in away.multiraft.snapshots.incoming)
            replica_id = away.replica.replica_id
            await _remove(world, away.name)
            away.multiraft.on_removed(leader.node, SHARD, replica_id)
            if breaks_off:
                world.isolate(away)
            await asyncio.sleep(2.0)  # longer than a removed replica lingers
            assert away.replica.installing
            await world.until(lambda: SHARD not in away.multiraft.core.replicas, seconds=60)
            await asyncio.sleep(60.0)
            assert not away.fatal
            assert SHARD not in away.multiraft.core.replicas
            assert away.log.groups()[SHARD] == ReplicaIdentity(replica_id=replica_id, tombstone=True)
            assert SHARD not in away.states.shards()
            assert SHARD not in away.states.incomplete()

    body()


@simulated
async def test_an_interrupted_snapshot_bars_only_a_replica_that_had_state() -> None:
    async with World() as world:
        leader = await world.leader()
        node = world.others(leader)[0]
        lifecycle = node.multiraft.lifecycle
        lifecycle.admit(50, 1_007)
        await world.until(lambda: 50 in node.multiraft.core.replicas)
        await world.until(lambda: node.replica.log.last_index() > 0)
        for group in (50, SHARD):
            lifecycle.reload_without_state(node.multiraft.core.replicas[group])
        replicas = node.multiraft.core.replicas
        assert not replicas[50].healing.damaged, "it has acknowledged nothing, and its vote may be needed"
        assert replicas[SHARD].healing.damaged
        await world.until(lambda: not replicas[SHARD].healing.damaged)

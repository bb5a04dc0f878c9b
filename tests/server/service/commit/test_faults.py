"""A commit is atomic and takes effect once, whatever happens between its steps."""

import asyncio

import pytest

from kvstore.base.errors import KVError, Timeout
from kvstore.base.ids import META_SHARD
from kvstore.operations import Batch, Compare, Put, Txn, TxnDone
from kvstore.operations.two_phase import Abort, Decide, Forget, Prepare, Resolve
from kvstore.server.router.router import ShardRouter
from tests.server.service.commit.requests import Request
from tests.server.service.commit.world import run

UNDECIDED = [("before", Prepare, b""), ("before", Prepare, b"m"), ("after", Prepare, b"m"), ("before", Decide)]
DECIDED = [("after", Decide), ("before", Resolve), ("after", Resolve), ("before", Forget), ("after", Forget)]
SHAPES = {"same": (b"m",), "split": (b"c", b"m", b"t"), "merge": ()}


@pytest.mark.slow
@pytest.mark.parametrize("shape", SHAPES)
def test_coordinator_crashes_at_every_step(shape):
    async def scenario(world):
        for step in UNDECIDED + DECIDED:
            request = Request(world)
            node = world.cluster.leader(world.route(world.rng.choice(request.keys)).id)
            await request.send_until(step, node)
            await world.shape(*SHAPES[shape])
            world.cluster.kill(node)
            await world.wait_clean(5)
            assert await request.versions() == {int(step in DECIDED)}, step
            await request.check(await request.send())
            world.cluster.start(node)
            await world.cluster.wait_started()
            await asyncio.sleep(1)
            await world.shape(b"m")

    run(scenario)


@pytest.mark.parametrize("fault", ["split", "merge", "stall", "lost message", "duplicate"])
def test_coordinator_continues_after_a_fault_at_every_step(fault):
    async def scenario(world):
        for step in UNDECIDED + DECIDED:
            request = Request(world, session=fault == "duplicate")
            task = await request.send_until(step)
            duplicate = request.send() if fault == "duplicate" else task
            await world.shape(*SHAPES.get(fault, [b"m"]))
            await asyncio.sleep(4 if fault == "stall" else 0.1)  # the resolver overtakes a stalled coordinator
            world.hold.error = Timeout() if fault == "lost message" else None
            world.hold.released.set()
            assert await task == await duplicate, step
            await request.check(await task)
            await world.shape(b"m")

    run(scenario, nodes=1)


def test_locks_of_a_silent_leader_and_coordinator_end_within_five_seconds():
    async def scenario(world):
        for step in (("before", Decide), ("after", Decide)):
            request, node = Request(world), world.cluster.leader(world.route(b"").id)
            task = await request.send_until(step, node)
            world.cluster.pause(node)
            await asyncio.sleep(4.9)
            assert not [one for name, one in world.cluster.replicas() if name != node and one.state.locks.parts]
            world.cluster.resume(node)
            world.hold.released.set()
            await request.check(await task)

    run(scenario)


def test_errors_are_definite_only_if_nothing_can_commit(monkeypatch):
    async def scenario(world):
        send = ShardRouter.send
        for silent, definite, version in (((Prepare,), True, 0), ((Decide, Abort), False, 1), ((Resolve,), False, 1)):

            async def lose_response(router, keyspace, operation, *arguments, silent=silent, **options):
                answer = await send(router, keyspace, operation, *arguments, **options)
                if isinstance(operation, silent):
                    raise Timeout
                return answer

            request = Request(world)
            with monkeypatch.context() as patch:
                patch.setattr(ShardRouter, "send", lose_response)
                error = await request.send(timeout_ms=300)
            assert isinstance(error, KVError)
            assert error.definite == definite
            assert await request.versions() == {version}
            await request.check(await request.send())

    run(scenario, nodes=1)


def test_a_silent_shard_fails_the_commit_before_the_callers_deadline():
    async def scenario(world):
        request = Request(world)
        task = await request.send_until(("after", Prepare, b"m"), timeout_ms=1_000)
        assert (await asyncio.wait_for(task, 0.8)).definite
        await world.wait_clean(0.2)
        assert await request.versions() == {0}

    run(scenario, nodes=1)


def test_a_split_overtakes_a_request_that_fitted_one_shard():
    async def scenario(world):
        await world.shape()
        request = Request(world, session=False)
        task = await request.send_until(("before", Txn))
        await world.shape(b"m")
        world.hold.released.set()
        await request.check(await task)

    run(scenario, nodes=1)


def test_stream_retries_return_the_first_result_in_every_shape():
    async def scenario(world):
        for seq, first_shape in enumerate([(b"m",), ()], 1):
            await world.shape(*first_shape)
            batch = Batch(seq, [Put(0, b"d", b"v"), Put(0, b"x", b"v")])
            session = b"s" * 16, world.services["n1"].stamp_ms()
            first = (await world.ask([batch], *session)).results
            for bounds in SHAPES.values():
                await world.shape(*bounds)
                assert (await world.ask([batch], *session)).results == first
            assert (await world.ask([Put(10 + seq, b"e", b""), batch], *session)).results[1:] == first
            assert [one.version for one in await world.get(b"d", b"x")] == [seq, seq]

    run(scenario, nodes=1)


def test_a_caller_that_sets_an_age_retries_lost_conflicts_itself():
    async def scenario(world):
        request = Request(world)
        holder = await request.send_until(("before", Decide))
        older, younger, plain = [world.execute(Txn(0, [], request.txn.then, age=age)) for age in (1, 1 << 60, 0)]
        assert ((await younger).reason, (await younger).definite) == ("locked", True)
        world.hold.released.set()
        await asyncio.gather(holder, older, plain)
        assert await request.versions() == {3}

    run(scenario, nodes=1)


def test_a_failed_condition_stays_failed_on_retry():
    async def scenario(world):
        txn = Txn(1, [Compare(b"x", "version", "==", 1)], [Put(0, b"a", b"v")])
        for _ in range(2):
            assert await world.execute(txn, session=b"s" * 16) == TxnDone(0, [])
            await world.execute(Put(0, b"x", b""))

    run(scenario, nodes=1)


def test_full_disk_and_suspension_do_not_refuse_a_prepared_commit():
    async def scenario(world):
        request = Request(world)
        task = await request.send_until(("before", Decide), "n1")
        await world.admin(lambda admin: admin.tenants.update("default", {"suspended": True}))
        for machine in world.cluster.machines.values():
            machine.full = True
        await asyncio.sleep(1.5)
        assert (await Request(world).send()).reason == "keyspace_suspended"
        world.hold.released.set()
        assert isinstance(await task, TxnDone)

    run(scenario)


def test_commits_need_no_meta_leader():
    async def scenario(world):
        for _, replica in world.cluster.replicas():
            if replica.group == META_SHARD:
                replica.stop("stopped by the test")
        await asyncio.sleep(3)
        request = Request(world)
        await request.check(await request.send())
        assert world.cluster.leader(META_SHARD) is None

    run(scenario)

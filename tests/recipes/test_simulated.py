"""Recipes on a simulated node, in virtual time."""

import asyncio
import functools
import itertools
import random

import pytest

from kvstore.client import Compacted, FenceLost, SessionExpired, Watch
from kvstore.recipes import Election, JoinTimeout, Lock, LockLost, LockTimeout, Registry, tasks, ticket
from kvstore.server.state.key_groups import group_of
from tests.recipes.simulated import partition, started
from tests.server.service.watch_world import run


@pytest.fixture
def simulate():
    """Runs the decorated scenario, and checks that it leaves no key, lease or task."""

    async def checked(scenario, world):
        await scenario(world, world.kv)
        await asyncio.sleep(1)
        assert await world.kv.count() == 0
        assert await world.kv.leases() == []
        assert not tasks._running & asyncio.all_tasks()

    return lambda scenario: run(functools.partial(checked, scenario), nodes=1)


@pytest.mark.parametrize("page_tickets", [2, ticket.PAGE_TICKETS])
def test_waiters_acquire_in_order_and_a_release_wakes_few(simulate, monkeypatch, page_tickets):
    deletes, original = [], Watch.next

    async def counted(self, timeout=None):
        event = await original(self, timeout)
        if event is not None and event.type == "delete":
            deletes.append(event)
        return event

    monkeypatch.setattr(Watch, "next", counted)
    monkeypatch.setattr(ticket, "PAGE_TICKETS", page_tickets)

    @simulate
    async def _(world, kv):
        queue = [(lock := Lock(kv, "a"), await started(lock.acquire())) for _ in range(14)]
        for at in (8, 5, 1):
            queue.pop(at)[1].cancel()
        await world.admin(lambda admin: admin.split(2, b"a/{lock}"))
        await asyncio.sleep(0.5)
        token = 0
        while queue:
            lock, acquired = queue.pop(0)
            assert acquired.result() == lock.token > token and not lock.lost
            assert not any(waiter.done() for _, waiter in queue)
            token = lock.token
            deletes.clear()
            await lock.release()
            await asyncio.sleep(0.1)
            assert lock.lost and len(deletes) <= ticket.FRONT


def test_any_name_is_one_key_group_and_independent_of_others(simulate):
    @simulate
    async def _(world, kv):
        names = [b"a/{lock}/0", b"a/{lock}", b"a/", b"a", b"{", b"}", b"}{", b"{a}b", b"\xff", b"\0"]
        async with kv.lease(10) as lease:
            for name in names:
                lock = Lock(kv, name, lease=lease)
                await lock.acquire(0)
                assert (name + b"/{lock}").startswith(group_of(lock.key))
                with pytest.raises(LockTimeout) as raised:
                    await Lock(kv, name, lease=lease).acquire(0)
                assert raised.value.definite and raised.type is LockTimeout
            assert await kv.count() == len(names)


@pytest.mark.parametrize("shared", [False, True])
def test_cancellation_at_any_moment_leaves_no_waiter(simulate, shared):
    @simulate
    async def _(world, kv):
        await world.admin(lambda admin: admin.split(2, b"b"))
        async with kv.lease(60) as lease, Lock(kv, "a"):
            lock = Lock(kv, "a", 60, lease=lease if shared else None)
            for step in range(25):
                waiter = asyncio.create_task(lock.acquire())
                for _ in range(1 + step % 2):  # the second one interrupts the cleanup
                    await asyncio.sleep(step * 0.0005)
                    waiter.cancel()
                await asyncio.sleep(0.2)
                assert waiter.cancelled() and await kv.count() == 1


def test_a_partition_during_join_or_release_leaves_no_key_under_a_shared_lease(simulate):
    @simulate
    async def _(world, kv):
        async with kv.lease(120) as lease:
            async with Lock(kv, "a", lease=lease):
                cut = await started(partition(world, 20))
                with pytest.raises(JoinTimeout):
                    await Lock(kv, "b", lease=lease).acquire(1)
            assert not cut.done()
            await asyncio.sleep(15)
            assert await kv.count() == 0 and not lease.lost


def test_a_join_with_an_unknown_outcome_ends_the_lease(simulate):
    @simulate
    async def _(world, kv):
        async def unknown(*arguments, original=kv.txn, **options):
            await original(*arguments, **options)
            raise SessionExpired(definite=False)

        kv.txn = unknown
        async with kv.lease(60) as lease:
            with pytest.raises(SessionExpired):
                await Lock(kv, "a", lease=lease).acquire()
            assert lease.lost and await kv.count() == 0


def test_removed_waiters_never_hold(simulate):
    @simulate
    async def _(world, kv):
        async with kv.lease(60) as lease, world.cluster.client(random.Random(1), timeout=5) as other:
            for remove in (lambda: other.delete_range(prefix="a"), lambda: other.revoke_lease(lease.id)):
                async with Lock(kv, "a", lease=lease) as holder:
                    waiters = [await started(Lock(kv, "a", lease=lease).acquire()) for _ in range(5)]
                    await remove()  # one revision, in which the holder's event comes first
                    assert await holder.wait_lost(1)
                    assert {type(one) for one in await asyncio.gather(*waiters, return_exceptions=True)} == {LockLost}
                    await holder.release()
            with pytest.raises(LockLost):
                await holder.acquire()


def test_a_partition_ends_locks_but_not_registrations(simulate):
    @simulate
    async def _(world, kv):
        web = Registry(kv, "web", ttl=2)
        async with Lock(kv, "a", 2) as holder, web.register("x", "1") as registration:
            before = await kv.get_record(registration.key)
            short, long = await started(Lock(kv, "a", 2).acquire()), Lock(kv, "a", 60)
            waiter = await started(long.acquire())
            await partition(world, 5)
            assert holder.lost and not registration.registered
            assert await waiter > holder.token
            with pytest.raises(LockLost):
                await short
            with pytest.raises(FenceLost):
                await kv.put("data", "", fence=holder)
            await long.release()
            await asyncio.sleep(5)
            assert registration.registered
            assert (await kv.get_record(registration.key)).create_revision > before.create_revision
            await holder.release()


@pytest.mark.parametrize("kind", [Lock, Election])
@pytest.mark.parametrize("shared", [False, True])
def test_leaving_a_block_reports_a_loss_that_the_holder_has_not_noticed(simulate, monkeypatch, kind, shared):
    async def deaf(self, timeout=None):
        await asyncio.Event().wait()

    monkeypatch.setattr(Watch, "next", deaf)

    @simulate
    async def _(world, kv):
        async with kv.lease(60) as lease:
            contender = kind(kv, "a", lease=lease if shared else None)
            with pytest.raises(LockLost, match="before the end of its block") as caught:
                async with contender:
                    assert await kv.delete(contender.key)
                    assert not await contender.wait_lost(1)
            assert caught.value.outcome == "unknown"
            with pytest.raises(LookupError):
                async with contender:
                    await kv.delete(contender.key)
                    raise LookupError
            async with contender:
                pass


def test_leaving_a_block_reports_an_expired_lease_but_not_a_short_outage(simulate):
    @simulate
    async def _(world, kv):
        async with Lock(kv, "a", 60):
            outage = await started(partition(world, 20))
        await outage
        with pytest.raises(LockLost):
            async with Lock(kv, "a", 2):
                await partition(world, 5)
        await asyncio.sleep(60)


def test_elections_and_observers_continue_after_compaction(simulate, monkeypatch):
    original, compactions = Watch.next, itertools.count()

    async def compacting(self, timeout=None):
        event = await original(self, timeout)
        if event is not None and event.type == "delete":
            raise Compacted(str(next(compactions)))
        return event

    monkeypatch.setattr(Watch, "next", compacting)

    @simulate
    async def _(world, kv):
        a, b = Election(kv, "e", value="a"), Election(kv, "e", value="b")
        async with a.observe() as view:
            assert await anext(view) is await a.leader() is None
            async with a:
                standby = await started(b.campaign())
                leader = await anext(view)
                assert leader == await b.leader() and (leader.value, leader.token) == (b"a", a.token)
                await kv.put("data", "", fence=leader)
            assert (await anext(view)).token == await standby
            with pytest.raises(FenceLost):
                await kv.delete("data", fence=leader)
            assert await kv.delete("data", fence=b)
            await b.resign()
            assert await anext(view) is None
        assert [one async for one in view] == [] and next(compactions) >= 3


def test_registry_restores_deleted_keys_and_keeps_successors(simulate):
    @simulate
    async def _(world, kv):
        web = Registry(kv, "web")
        async with Registry(kv, "web/nested").register("y"), web.observe() as view:
            successor = web.register("x", "new")
            async with web.register("x", "old"):
                assert await view.wait_for(bool, 1) == {"x": b"old"}
                await kv.delete("web/x")
                await asyncio.sleep(1)
                assert await web.instances() == {"x": b"old"}
                await successor.__aenter__()
            assert await web.instances() == {"x": b"new"}
            await successor.__aexit__()
            assert await view.wait_for(lambda instances: not instances, 1) == {}
            with pytest.raises(TimeoutError):
                await view.wait_for(bool, 1)

"""Leases with keys in several shards, on simulated nodes, and their owners."""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest

from kvstore.base.errors import Code, KVError, LeaseNotFound
from kvstore.operations.leases import ForgetKeys, GrantLease, InspectLease, RenewLease, RevokeLease
from kvstore.server.service.lease_sweeper import WORKERS_MAX, LeaseSweeper
from kvstore.storage.planes import KEY_LEASES, LEASES
from kvstore.testing.polling import until
from tests.server.service.secured import ask, frame, secured
from tests.server.service.watch_world import run
from tests.server.state.commands import attach


async def split(world):
    """Shard 2 then holds every lease, and another the keys that begin with `~`."""
    await world.admin(lambda admin: admin.split(2, b"~"))
    await asyncio.sleep(1)


def lease_records(world):
    store = world.replicas()[world.cluster.leader(2)].environment.state_store
    return store.scan(LEASES, KEY_LEASES + b"\xff", limit=10_000, bytes_max=1 << 30)[0]


def test_a_sweep_divides_reads_that_load_too_much(monkeypatch):
    async def scenario(world):
        await split(world)
        lease = await world.kv.grant_lease(60)
        for number in range(7):
            await world.kv.put(f"~{number}", bytes(10_000), lease=lease)
        monkeypatch.setattr("kvstore.server.state.reader.STREAM_REPLY_BYTES_MAX", 15_000)
        await world.kv.revoke_lease(lease)
        assert await world.kv.count() == 0

    run(scenario, nodes=1)


def test_revocation_and_expiry_delete_the_attached_keys_of_every_shard():
    async def scenario(world):
        kv, keys = world.kv, sorted([b"a", *[b"~%d" % number for number in range(450)]])
        await split(world)
        lease = await kv.grant_lease(60)
        await kv.transact(lambda txn: put_all(txn, [*keys, b"~kept"], lease))
        await kv.put("~kept", "")
        assert (await kv.lease_info(lease, keys=True)).keys == keys
        assert [one.id for one in await kv.leases()] == [lease]
        reader = await world.watch()
        await kv.revoke_lease(lease)
        assert await kv.count() == 1
        await asyncio.sleep(1)
        assert sorted((one.key, one.type) for one in reader.events) == [(key, "delete") for key in keys]
        await kv.put("~kept", "", lease=await kv.grant_lease(1))
        assert 0.9 < await kv.ttl("~kept") <= 1
        await asyncio.sleep(1.3)
        assert (await kv.count(), lease_records(world)) == (0, [])

    async def put_all(txn, keys, lease):
        for key in keys:
            txn.put(key, "", lease=lease)

    run(scenario, nodes=1)


async def test_stuck_sweeps_do_not_hold_up_another_keyspace():
    available, tasks, finished = asyncio.Event(), [], []

    async def read(keyspace, operation):
        if keyspace != 99:
            await available.wait()

    sweeper = LeaseSweeper(SimpleNamespace(read=read, spawn=lambda work: tasks.append(asyncio.create_task(work))))
    for keyspace in range(1, 21):
        for lease in range(WORKERS_MAX):
            sweeper.request(keyspace, lease, lambda: finished.append("stuck"))
    sweeper.request(99, 1, lambda: finished.append("other"))
    await asyncio.sleep(0)
    assert finished == ["other"]
    assert len(tasks) <= WORKERS_MAX + 21
    available.set()
    await asyncio.gather(*tasks)
    assert len(finished) == 20 * WORKERS_MAX + 1


def test_key_churn_in_another_shard_does_not_grow_a_lease(monkeypatch):
    monkeypatch.setattr("kvstore.server.state.leases.SWEEP_KEYS_MIN", 8)

    async def scenario(world):
        await split(world)
        async with world.kv.lease(60) as lease:
            await world.kv.put("~held", "", lease=lease)
            for number in range(60):
                await world.kv.put(f"~{number}", "", lease=lease)
                await world.kv.delete(f"~{number}")
            assert len(lease_records(world)) < 20
            assert await world.kv.count() == 1
        assert await world.kv.count() == 0

    run(scenario, nodes=1)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_no_key_survives_a_revocation_that_races_with_writers_and_a_crash(seed):
    async def scenario(world):
        kv, cluster = world.kv, world.cluster
        await split(world)
        lease = await kv.grant_lease(600)
        await kv.put("~first", "", lease=lease)

        async def write(prefix):
            with contextlib.suppress(LeaseNotFound):
                while True:
                    try:
                        await kv.put(f"{prefix}{world.rng.randrange(9)}", "", lease=lease)
                    except KVError as error:
                        if error.definite:
                            raise

        writers = asyncio.gather(*map(write, "a~~~"))
        await asyncio.sleep(world.rng.uniform(0.02, 0.05))
        revoking = asyncio.ensure_future(kv.revoke_lease(lease))
        await asyncio.sleep(world.rng.uniform(0.003, 0.015))
        assert not revoking.done()
        victims = cluster.names if seed % 2 else [cluster.leader(2)]
        cluster.kill(*victims)
        await asyncio.sleep(0.5)
        cluster.start(*victims)
        await revoking
        assert await kv.count() == 0
        await writers
        await asyncio.sleep(1)
        assert (await kv.count(), lease_records(world)) == (0, [])

    run(scenario, nodes=3, seed=seed)


async def test_the_service_decides_the_owner():
    async with secured() as api:

        async def send(who, operation):
            async with api.stream(who) as socket:
                answer = await ask(socket, frame(operation))
                return getattr(answer, "results", [answer])[0]

        async def granted():  # once the node has learned the cluster version
            return await send("prefix", GrantLease(0, 7, 600_000, "writer")) == 600_000

        await until(granted)
        assert (await send("prefix", attach(b"a/k"))).failed is None
        assert (await send("owner", InspectLease(0, 7))).owner == "prefix"
        for who, operation in [
            ("writer", RenewLease(0, 7, "prefix")),
            ("writer", RevokeLease(0, 7)),
            ("writer", attach(b"b", owner="prefix")),
            ("reader", InspectLease(0, 7)),
            ("reader", GrantLease(0, 8, 1_000)),
            ("prefix", attach(b"b")),
            ("admin", ForgetKeys(0, 7, 0, [])),
        ]:
            assert (await send(who, operation)).code == Code.FORBIDDEN
        assert (await send("owner", RevokeLease(0, 7))).found

"""Contention, lost responses and deadlines of transactions, on virtual time."""

import asyncio
import random
from functools import partial

import pytest

from jepsen.sim.loop import simulated
from kvstore.base.errors import Code
from kvstore.client import Contention, Timeout, Unavailable, transact
from kvstore.client.dispatch.dispatcher import Dispatcher
from kvstore.operations import Failure, TxnDone
from kvstore.wire.stream import LINEARIZABLE, Read
from tests.client.fake_client import client_of
from tests.client.fake_cluster import Act, FailEach, Shard
from tests.client.transfers import transfer, two_shards
from tests.server.service.watch_world import run


@simulated
async def test_retries_keep_their_age_and_end_with_a_definite_error(monkeypatch):
    ages = []
    monkeypatch.setattr(Shard, "coordinate", lambda shard, txn: ages.append(txn.age) or TxnDone(1, []))
    cluster = two_shards()
    async with client_of(cluster, read_mode="stale") as kv:
        began = cluster.stamp()
        with pytest.raises(Contention, match=r"within 5 s.*b'z'"):
            await kv.transact(partial(transfer, "a", "z"))
        assert await kv.transact(lambda txn: 1) == 1
        with pytest.raises(Contention, match="the range"):
            await kv.transact(lambda txn: asyncio.gather(txn.get("a"), txn.scan(prefix="z")), timeout=0.5)
    assert len(ages) > 10
    assert len(set(ages)) == 2
    assert ages[0] == pytest.approx(began, abs=20)
    assert {frame.max_staleness_ms for frame in cluster.frames() if isinstance(frame, Read)} == {LINEARIZABLE}


@pytest.mark.parametrize(
    ("fault", "writes", "seconds", "kind"),
    [
        (Act.HANG, True, 0, Timeout),
        (Act.HANG, False, 0, Unavailable),
        (None, True, 6, Unavailable),
    ],
)
@simulated
async def test_a_commit_error_never_reruns_the_function(fault, writes, seconds, kind):
    runs = []

    async def function(txn):
        runs.append(await txn.get("a"))
        await asyncio.sleep(seconds)
        if writes:
            txn.put("z", "1")

    async with client_of(two_shards(fault)) as kv:
        with pytest.raises(kind) as caught:
            await kv.transact(function)
    assert (len(runs), caught.value.definite) == (1, kind is not Timeout)


@pytest.mark.parametrize(("first", "kind"), [([], Contention), ([Act.DROP_BEFORE], Timeout)])
@simulated
async def test_a_lock_reruns_the_function_unless_an_attempt_was_lost(first, kind):
    cluster, runs = two_shards(FailEach(Failure(Code.OVERLOADED, "locked", reason="locked"))), []
    cluster.then(*first)
    async with client_of(cluster) as kv:
        with pytest.raises(kind):
            await kv.transact(lambda txn: runs.append(txn.put("a", "1")))
    assert (len(runs) == 1) == (kind is Timeout)


@simulated
async def test_updates_take_turns_and_outlast_stuck_or_cancelled_ones(monkeypatch):
    monkeypatch.setattr(Shard, "coordinate", lambda *_: TxnDone(None, []))
    runs = []

    async def update(number, txn):
        runs.append(number)
        await transfer("a", "z", txn)
        if number == 1 and runs.count(1) == 2:
            calls[2].cancel()
            calls[4].cancel()
            await calls[5]

    async with client_of(two_shards()) as kv:
        calls = [asyncio.ensure_future(kv.transact(partial(update, number))) for number in range(6)]
        await asyncio.wait_for(calls[1], 1.5)
        assert runs[6:] == [1, 3, 5]
        assert (kv._submitter.turns._held, kv._submitter.turns._waiting) == (set(), [])


@pytest.mark.slow
def test_64_clients_on_10_accounts_all_commit_within_the_default_timeout(monkeypatch):
    balances = dict.fromkeys("abcdevwxyz", 0)
    commits, send = [], transact.send
    monkeypatch.setattr(transact, "send", lambda *args, **options: commits.append(1) or send(*args, **options))

    async def caller(world, rng):
        async with world.cluster.client(rng, timeout=5) as kv:
            for _ in range(3):
                source, target = rng.sample(list(balances), 2)
                await kv.transact(partial(transfer, source, target))
                balances[source] -= 1
                balances[target] += 1

    async def scenario(world):
        for key in (b"x", b"m", b"c"):
            await world.admin(lambda admin, key=key: admin.split(2, key))
        await asyncio.gather(*(caller(world, random.Random(seed + 1)) for seed in range(64)))
        assert list(map(int, await world.kv.get_many(balances))) == list(balances.values())
        assert len(commits) < 2 * 64 * 3, "the clients compete instead of taking turns"

    run(scenario, nodes=1)


@pytest.mark.parametrize("splits", [[], [b"t"]])
def test_a_batch_whose_response_is_lost_in_a_split_applies_once(monkeypatch, splits):
    def lose(dispatcher, link, flight, reply, now):
        monkeypatch.undo()
        dispatcher._park(dispatcher._doubt(flight), 5)

    async def scenario(world):
        kv = world.kv
        for key in splits:
            await world.admin(lambda admin, key=key: admin.split(2, key))
        monkeypatch.setattr(Dispatcher, "on_results", lose)
        commit = asyncio.ensure_future(kv.batch().cas("n", "1", absent=True).put("a", "1").put("z", "1").commit())
        await asyncio.sleep(1)
        records = [await kv.get_record(key) for key in "naz"]
        await world.admin(lambda admin: admin.split(2, b"m"))
        assert not commit.done()
        assert (await commit).results == [record.mod_revision for record in records]
        assert [await kv.get_record(key) for key in "naz"] == records

    run(scenario, nodes=1)


def test_a_holder_learns_that_another_client_revoked_its_lease():
    async def scenario(world):
        async with world.kv.lease(3) as lease, world.cluster.client(world.rng, timeout=5) as other:
            assert not await lease.wait_lost(10)
            assert await other.revoke_lease(lease.id)
            assert await lease.wait_lost(1.1)

    run(scenario, nodes=1)

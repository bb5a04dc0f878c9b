"""Transactions, fences and leases through both clients, on a real node whose keyspace is split at "m"."""

import asyncio
import threading
from types import SimpleNamespace

import pytest

from kvstore.client import (
    BatchConflict,
    Compare,
    FenceLost,
    Get,
    Invalid,
    LeaseNotFound,
    Put,
    Scan,
    TooLarge,
)
from kvstore.client.nesting import writes_allowed
from kvstore.testing import ThreadedCluster
from tests.client.hosting import PROGRAMS, python

WAIT = 60


@pytest.fixture(scope="module")
def node():
    with ThreadedCluster(nodes=1) as cluster:
        cluster._call(cluster.nodes["n1"].admin.split(2, b"m"))
        yield cluster


@pytest.fixture
def kv(node):
    with node.sync_client(timeout=WAIT) as client:
        client.delete_range(all=True)
        yield client


def contents(reader, **options):
    return {item.key.decode(): item.value.decode() for item in reader.scan(**options)}


def test_a_transaction_sees_its_writes_and_others_do_not(kv):
    kv.put_many(before := dict.fromkeys("abnyz", "old"))
    after = {"b": "old", "o": "old", "z": "new"}

    def change(txn):
        txn.delete("a")
        txn.delete_range("c", "z")
        txn.put("o", txn.get("z"), ttl=900)
        txn.put("z", "new")
        assert (contents(txn), contents(kv)) == (after, before)
        assert list(contents(txn, reverse=True, limit=2)) == ["z", "o"]
        return threading.current_thread()

    assert kv.transact(change) is threading.current_thread()
    assert contents(kv) == after
    assert kv.ttl("o") > 0


@pytest.mark.parametrize("ending", ["write", "return", "raise"])
@pytest.mark.parametrize(("changed", "runs"), [("a", 2), ("c", 2), ("n", 2), ("p", 1)])
def test_only_stale_reads_cause_a_retry(kv, ending, changed, runs):
    kv.put_many(dict.fromkeys(["c", "o" * 480, "z"], "1"))
    seen = []

    def function(txn):
        seen.append((txn.get("a"), contents(txn, start="b", limit=2)))
        if len(seen) == 1:
            with writes_allowed():  # as another caller would
                kv.put(changed, "2")
        if ending != "return":
            txn.put("y", str(len(seen)))
        if ending == "raise":
            raise LookupError(len(seen))
        return len(seen)

    if ending == "raise":
        with pytest.raises(LookupError, match=str(runs)):
            kv.transact(function)
    else:
        assert kv.transact(function) == runs
    assert kv.get("y") == (b"%d" % runs if ending == "write" else None)


def test_misuse_and_limits(kv):
    async def asynchronous(txn):
        txn.put("a", "1")

    for function, kind, text in [
        (asynchronous, TypeError, "plain function"),
        (lambda txn: txn.scan(), TypeError, "return a list"),
        (lambda txn: txn.put("a", "1", ttl=1, lease=1), Invalid, "cannot be combined"),
        (lambda txn: [txn.put(str(key), "") for key in range(1_001)], TooLarge, "at most 1000"),
        (lambda txn: txn.get_many(map(str, range(10_001))), TooLarge, "at most 10000"),
        (lambda txn: [txn.put(key, bytes(1 << 20)) for key in "abxyz"], TooLarge, "bytes"),
        (lambda txn: [txn.put(key, "") for key in ("a", "z" * 481)], TooLarge, "480"),
    ]:
        with pytest.raises(kind, match=text):
            kv.transact(function)
    txn, scan = kv.transact(lambda txn: (txn, txn.scan()))
    for use in (lambda: txn.put("a", "1"), lambda: txn.get("a"), lambda: next(scan)):
        with pytest.raises(RuntimeError, match="has ended"):
            use()
    assert kv.count() == 0


async def test_the_asynchronous_interface(node, kv):
    async def read(txn):
        assert await txn.scan() == [item async for item in txn.scan()]
        return await asyncio.gather(txn.get("a"), txn.get_many(["z", "b"]), txn.get_record("b"))

    async with node.client(timeout=WAIT) as client:
        await client.transact(lambda txn: [txn.put(key, key) for key in "az"])
        for forgetful in (
            lambda txn: txn.put("b", txn.get("a")),
            lambda txn: txn.get("missing") and txn.delete("a"),
            lambda txn: txn.scan(prefix="missing") and txn.delete("a"),
            lambda txn: list(txn.scan()),
        ):
            with pytest.raises(TypeError, match="not awaited"):
                await client.transact(forgetful)
        assert await client.transact(read) == [b"a", [b"z", None], None]


def test_compare_then_otherwise(kv):
    request = [Compare(b"z", "version", "==", 0)], [Put(0, b"z", b"1"), Scan(0, b"", b"")], [Get(0, b"z")]
    done = kv.txn(*request)
    assert (done.failed, done.results[1].items) == (None, list(kv.scan()))
    done = kv.txn(*request)
    assert (done.failed, done.results) == (0, [kv.get_record("z")])
    with pytest.raises(Invalid, match=r"conditions\[0\]"):
        kv.txn([Compare(b"a", "size", "==", 0)])


@pytest.mark.parametrize("fenced", [False, True])
def test_a_batch_across_shards(kv, fenced):
    fence = SimpleNamespace(key="lock", token=kv.put("lock", "")) if fenced else None
    batch = kv.batch().put("a", "1").get("a").cas("z", "1", absent=True).delete("y")
    assert batch.commit(fence=fence).results == [
        kv.get_record("a").mod_revision,
        None,
        kv.get_record("z").mod_revision,
        0,
    ]
    with pytest.raises(BatchConflict) as caught:
        batch.commit(fence=fence)
    assert (caught.value.index, caught.value.detail, kv.get_record("a").version) == (2, kv.get_record("z"), 1)


@pytest.mark.parametrize("key", ["a", "z"])
def test_every_write_respects_its_fence(kv, key):
    fence = SimpleNamespace(key="lock", token=kv.put("lock", ""))
    writes = [
        lambda: kv.put(key, "1", fence=fence),
        lambda: kv.cas(key, "2", expected="1", ttl=900, fence=fence),
        lambda: kv.delete(key, fence=fence),
        lambda: kv.batch(fence=fence).put(key, "3").commit(),
        lambda: kv.transact(lambda txn: txn.put(key, "4"), fence=fence),
    ]
    assert [(write(), kv.get(key))[1] for write in writes] == [b"1", b"2", None, b"3", b"4"]
    before = kv.get_record(key)
    kv.delete("lock")
    kv.put("lock", "another holder")
    for write in writes:
        with pytest.raises(FenceLost):
            write()
    with pytest.raises(Invalid):
        kv.put(key, "5", fence=SimpleNamespace(key="missing", token=0))
    assert kv.get_record(key) == before


def test_a_lease_with_keys_in_both_shards(kv):
    with kv.lease(ttl=900) as lease:
        kv.put("a", "1", lease=lease)
        kv.cas("z", "1", absent=True, lease=lease.id)
        kv.transact(lambda txn: [txn.put(key, "1", lease=lease) for key in "by"])
        kv.put_many(kept := {"b": "detached", "y": "detached"})
        assert kv.lease_info(lease, keys=True).keys == [b"a", b"z"]
        assert [(one.id, one.ttl) for one in kv.leases()] == [(lease.id, kv.renew_lease(lease))]
        assert 0 < kv.ttl("a") <= 900
        assert not lease.wait_lost(0)
    assert lease.wait_lost()
    for use in (
        kv.renew_lease,
        kv.lease_info,
        lambda lease: kv.put("a", "", lease=lease),
        lambda lease: kv.put("z", "", lease=lease),
    ):
        with pytest.raises(LeaseNotFound):
            use(lease)
    assert contents(kv) == kept
    assert (kv.revoke_lease(lease), kv.revoke_lease(kv.grant_lease(900))) == (False, True)


def test_a_forked_child_leaves_the_lease_alone(node):
    assert python(PROGRAMS, "inherited_lease", node.address("n1")) == "parent\n"


async def test_operations_that_must_travel_alone_can_be_concurrent(node, kv):
    async def read():
        async with client.snapshot() as view:
            assert await view.get("a") == await view.get("z")

    async with node.client(timeout=WAIT) as client:
        batches = [client.batch().put("a", value).put("z", value).commit() for value in "12"]
        await asyncio.gather(read(), read(), *batches, client.put("b", ""), client.get("b"))

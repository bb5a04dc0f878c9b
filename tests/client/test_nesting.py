"""A transaction's function cannot write through its own client, and a recipe joins only its keyspace's transactions."""

import asyncio
import threading

import pytest

from kvstore.client import Client, Delete, Get, Invalid, Put
from kvstore.recipes import Lock, Queue, Registry
from kvstore.testing import ThreadedCluster
from kvstore.workflows import Workflows

WRITES = {
    "put": lambda kv: kv.put("a", "2"),
    "delete": lambda kv: kv.delete("a"),
    "cas": lambda kv: kv.cas("a", "2", expected="1"),
    "incr": lambda kv: kv.incr("a"),
    "set_ttl": lambda kv: kv.set_ttl("a", 60),
    "put_many": lambda kv: kv.put_many({"a": "2"}, return_exceptions=True),
    "batch": lambda kv: kv.batch().get("a").delete("a").commit(),
    "txn": lambda kv: kv.txn([], [Put(0, b"a", b"2")]),
    "otherwise": lambda kv: kv.txn([], [Get(0, b"a")], [Delete(0, b"a")]),
    "delete_range": lambda kv: kv.delete_range(all=True),
    "transact": lambda kv: kv.transact(lambda txn: txn.put("a", "2")),
    "grant_lease": lambda kv: kv.grant_lease(60),
    "revoke_lease": lambda kv: kv.revoke_lease(1),
    "lease": lambda kv: kv.lease().open(),
    "lock": lambda kv: Lock(kv, "lock").acquire(),
    "enqueue": lambda kv: Queue(kv, "mail").enqueue("hello"),
}
READS = [
    lambda kv: kv.get("a"),
    lambda kv: kv.batch().get("a").commit(),
    lambda kv: kv.txn([], [Get(0, b"a")]),
    lambda kv: kv.transact(lambda txn: txn.get("a")),
]
pytestmark = pytest.mark.medium


@pytest.fixture(scope="module")
def cluster():
    with ThreadedCluster(nodes=1) as cluster:
        cluster._call(cluster.nodes["n1"].admin.keyspaces.create("other", 1))
        yield cluster


@pytest.fixture
def kv(cluster):
    with cluster.sync_client(timeout=30) as kv:
        kv.delete_range(all=True)
        kv.put("a", "1")
        yield kv


@pytest.mark.parametrize("name", WRITES)
def test_a_write_through_the_same_client_raises(kv, name):
    def blocking(txn):
        txn.put("order", "paid")
        WRITES[name](kv)

    async def awaiting(client):
        async def function(txn):
            txn.put("order", "paid")
            await asyncio.gather(WRITES[name](client))  # in a task of its own

        await client.transact(function)

    for call in (lambda: kv.transact(blocking), lambda: kv.run(awaiting)):
        with pytest.raises(RuntimeError, match="inside a transaction's function"):
            call()
    assert [(item.key, item.value) for item in kv.scan()] == [(b"a", b"1")]
    assert (kv.ttl("a"), kv.leases()) == (None, [])


def test_a_refused_release_leaves_the_lock_and_the_lease_as_they_were(kv):
    with kv.lease(60) as lease, Lock(kv, "lock", 60) as lock:
        for end in (lock.release, lease.revoke):
            with pytest.raises(RuntimeError, match="inside a transaction's function"):
                kv.transact(lambda txn, end=end: end())
        kv.put("b", "1", lease=lease, fence=lock)
        assert not (lock.lost or lease.lost)
    assert kv.count() == 1


def test_reads_renewals_other_threads_and_other_clients_are_not_affected(cluster, kv):
    lease = kv.grant_lease(60)

    def function(txn):
        assert all(read(kv) for read in READS) and kv.renew_lease(lease) == 60
        other.put("b", "1")
        with pytest.raises(RuntimeError, match="inside a transaction's function"):
            other.transact(lambda inner: kv.put("c", "1"))
        txn.put("d", "1")
        entered.set()
        writer.join()

    entered = threading.Event()
    writer = threading.Thread(target=lambda: entered.wait() and kv.put("e", "1"), daemon=True)
    writer.start()
    with cluster.sync_client(timeout=30) as other:
        kv.transact(function)
    assert [item.key for item in kv.scan()] == [b"a", b"b", b"d", b"e"]
    kv.revoke_lease(lease)


BESIDE = {
    "get": lambda kv: kv.get("a"),
    "get_record": lambda kv: kv.get_record("a").value,
    "get_many": lambda kv: kv.get_many(["absent", "a"])[1],
    "scan": lambda kv: next(kv.scan(page_keys=1)).value,
    "reverse scan": lambda kv: list(kv.scan(reverse=True, page_keys=1))[-1].value,
    "children": lambda kv: next(kv.children()).value,
    "nested get": lambda kv: kv.transact(lambda inner: inner.get("a")),
    "nested scan": lambda kv: kv.transact(lambda inner: next(inner.scan()).value),
}


@pytest.mark.parametrize("name", BESIDE)
def test_a_read_through_the_client_loses_no_update(cluster, kv, name):
    seen = []

    def increment(txn):
        seen.append(int(BESIDE[name](kv)))
        if len(seen) == 1:
            other.incr("a", 10)
        txn.get("a")  # a later read of the new value must not hide the conflict
        txn.put("a", str(seen[-1] + 1))

    with cluster.sync_client(timeout=30) as other:
        kv.transact(increment)
    assert (seen, kv.get("a")) == ([1, 11], b"12")


@pytest.mark.parametrize(("options", "counts"), [({}, [1, 2]), ({"max_staleness": 0}, [1])])
def test_a_count_through_the_client_is_validated_unless_it_is_exempt(cluster, kv, options, counts):
    seen = []

    def number(txn):
        seen.append(kv.count(end="c", **options))
        if len(seen) == 1:
            other.put("b", "")
        txn.put("total", str(seen[-1]))

    with cluster.sync_client(timeout=30) as other:
        kv.transact(number)
    assert seen == counts


def test_other_tasks_and_those_that_outlive_the_function_are_not_affected(kv):
    async def scenario(client):
        entered, returned, tasks = asyncio.Event(), asyncio.Event(), []

        async def put_after(event, key):
            await event.wait()
            await client.transact(lambda txn: txn.put(key, "1"))
            await client.put(key, "2")

        async def function(txn):
            tasks.append(asyncio.create_task(put_after(returned, "later")))
            entered.set()
            await beside

        beside = asyncio.create_task(put_after(entered, "beside"))
        async with Registry(client, "web").register("one"):
            await client.transact(function)
        returned.set()
        await asyncio.gather(*tasks)

    kv.run(scenario)
    assert kv.get_many(["beside", "later"]) == [b"2", b"2"]


def test_a_queue_joins_the_transactions_of_any_client_of_its_keyspace(cluster, kv):
    mail = Queue(kv, "mail")
    kv.transact(lambda txn: mail.enqueue("first", txn=txn))  # it creates the queue
    kv.run(lambda client: client.transact(lambda txn: Queue(client, "new").enqueue("first", txn=txn)))
    with cluster.sync_client(timeout=30) as other:
        other.transact(lambda txn: mail.enqueue("second", txn=txn))
    assert (mail.counts().ready, Queue(kv, "new").counts().ready) == (2, 1)


def test_a_queue_or_a_run_refuses_a_transaction_of_another_keyspace_or_cluster(cluster, kv):
    mail = Queue(kv, "mail")
    mail.enqueue("hello")
    message = mail.claim(timeout=30)
    with ThreadedCluster(nodes=1) as elsewhere:
        for connect in (lambda: cluster.sync_client(keyspace="other", timeout=30), elsewhere.sync_client):
            for function in (
                lambda txn: mail.enqueue("x", txn=txn),
                lambda txn: mail.ack(message, txn=txn),
                lambda txn: Workflows(kv).start_in(txn, "pay"),
            ):
                with connect() as foreign:
                    foreign.count(timeout=30)
                    with pytest.raises(Invalid, match="the transaction belongs to"):
                        foreign.transact(function)
                    assert foreign.count() == 0

        async def before_connecting():
            async with Client(cluster.endpoints) as own, Client(elsewhere.endpoints, timeout=30) as foreign:
                await foreign.transact(lambda txn: Queue(own, "mail")._check_transaction(txn) or txn.put("a", "1"))

        with pytest.raises(Invalid, match="another cluster"):
            asyncio.run(before_connecting())
        with elsewhere.sync_client(timeout=30) as foreign:
            assert foreign.count() == 0

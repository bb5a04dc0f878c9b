"""Watches, TTLs, counters, history and long keys on real nodes."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.client import Client, Conflict, InvalidResumeToken, NotFound, TooLarge, Unavailable
from kvstore.testing import LocalCluster, ThreadedCluster
from tests.client.balancer import ENTRY, Balancer
from tests.node.routes import agreed

WAIT = 60


@pytest.fixture(scope="module")
def node():
    with ThreadedCluster(nodes=1) as cluster:
        yield cluster


@pytest.fixture
def kv(node):
    with node.sync_client(timeout=WAIT) as client:
        yield client


def test_ttls(kv):
    kv.put_many({"t/1": "v"}, ttl=900)
    kv.cas("t/2", "v", absent=True, ttl=900)
    kv.batch().put("t/3", "v", ttl=900).cas("t/4", "v", absent=True, ttl=900).put("t/5", "v").commit()
    assert [ms > 0 for ms in kv.scan_page(prefix="t/", ttls=True).ttls_ms] == [True] * 4 + [False]
    assert 600 < kv.ttl("t/1") <= 900
    assert kv.set_ttl("t/1", None)
    assert kv.ttl("t/1") is None
    assert not kv.set_ttl("t/0", 1)
    with pytest.raises(NotFound):
        kv.ttl("t/0")


def test_counters_and_history(kv, monkeypatch):
    monkeypatch.setattr("kvstore.client.features.history.SCAN_KEYS_MAX", 2)
    assert [kv.incr("n"), kv.incr("n", -5)] == [1, -4]
    kv.put("n", "text")
    with pytest.raises(Conflict):
        kv.incr("n")
    kv.delete("n")
    changes, values = list(kv.history("n")), [None, b"text", b"-4", b"1"]
    assert [change.record and change.record.value for change in changes] == values
    assert [kv.get("n", revision=change.revision) for change in changes] == values
    assert list(kv.history("n", limit=3)) == changes[:3]


def test_counts_and_keys(kv):
    kv.put_many((f"c/{number}", "v") for number in range(1_100))
    assert kv.count(prefix="c/") == 1_100
    assert [(item.key, item.value) for item in kv.scan(prefix="c/999", keys_only=True)] == [(b"c/999", b"")]


def test_the_keyspace_decides_the_key_limit(node, kv):
    keys = [b"k" * 480, b"k" * 481, b"k" * 4_096, b"l"]
    results = kv.put_many(dict.fromkeys(keys, "v"), return_exceptions=True)
    assert [type(one) for one in results] == [int, TooLarge, TooLarge, int]
    assert [type(one) for one in kv.get_many(keys, return_exceptions=True)] == [bytes, TooLarge, TooLarge, bytes]
    node._call(node.nodes["n1"].admin.keyspaces.create("long", 1, {"long_keys": True}))
    with node.sync_client(keyspace="long", timeout=WAIT) as long, long.watch(keys[2]) as watch:
        long.put_many(dict.fromkeys(keys, "v"))
        assert [item.key for item in long.scan()] == keys
        assert watch.next(WAIT).key == keys[2]


def test_resuming_inside_a_listing_and_a_batch(kv):
    kv.batch().put("r/1", "a").put("r/2", "a").commit()
    with kv.watch(prefix="r/", initial=True) as watch:
        assert watch.next(WAIT).initial
    with kv.watch(prefix="r/", resume=watch.token) as watch:
        assert watch.next(WAIT).key == b"r/2"
        kv.batch().put("r/1", "b").delete("r/2").commit()
        assert watch.next(WAIT).value == b"b"
    with kv.watch(prefix="r/", resume=watch.token, previous=True) as watch:
        event = watch.next(WAIT)
        assert (event.type, event.key, event.previous.value) == ("delete", b"r/2", b"a")
        assert watch.next(0.01) is None
    with pytest.raises(InvalidResumeToken):
        kv.watch(prefix="other/", resume=watch.token).open()


def test_a_slow_reader_catches_up(kv):
    with kv.watch("big") as watch:
        revisions = [kv.put("big", bytes(200_000)) for _ in range(12)]
        assert [watch.next(WAIT).mod_revision for _ in revisions] == revisions


def test_closing_releases_readers_on_other_threads(kv):
    with ThreadPoolExecutor(2) as pool, kv.watch("x") as one, kv.watch("x") as two:
        first, second = pool.submit(list, one), pool.submit(list, two)
        one.close()
        assert first.result(WAIT) == []
        kv.close()
        assert isinstance(second.exception(WAIT), Unavailable)


@pytest.mark.slow
async def test_watches_survive_a_split_a_merge_and_a_leader_kill():
    counts = dict.fromkeys((b"a", b"k", b"p", b"z"), 0)
    stop = asyncio.Event()

    async def write():
        while not stop.is_set():
            counts.update(zip(counts, await asyncio.gather(*map(kv.incr, counts)), strict=True))
            await asyncio.sleep(0.01)

    async def catch_up(watch, seen, target):
        while any(seen[key] < count for key, count in target.items()):
            event = await watch.next(WAIT)
            seen[event.key] += 1
            assert int(event.value) == seen[event.key]

    async def check():
        for watch, seen in readers:
            await catch_up(watch, seen, {key: count + 3 for key, count in counts.items()})

    async with (
        LocalCluster(nodes=3) as cluster,
        cluster.client(timeout=WAIT) as kv,
        Client(ENTRY, timeout=WAIT, connector=Balancer([cluster.address(name) for name in cluster.nodes])) as remote,
        kv.watch() as direct,
        remote.watch() as balanced,
    ):
        first, readers = direct.token, [(direct, counts.copy()), (balanced, counts.copy())]
        async with asyncio.TaskGroup() as group:
            group.create_task(write())
            await check()
            child = (await cluster.nodes["n1"].admin.split(2, b"m"))["child"]
            await check()
            await cluster.until(lambda: agreed(cluster))
            await cluster.nodes["n1"].admin.merge(2, child)
            await check()
            await cluster.kill(await cluster.leader())
            await check()
            stop.set()
        async with kv.watch(resume=first) as replay:
            await catch_up(replay, dict.fromkeys(counts, 0), counts)

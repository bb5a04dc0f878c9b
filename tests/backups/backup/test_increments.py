"""Cuts and their pieces, over REST on running nodes."""

import asyncio
import random
from contextlib import asynccontextmanager, suppress

import aiohttp
import msgspec
import pytest

from kvstore.backup_format import frames
from kvstore.backup_format.frames import (
    INCREMENT_FORMAT,
    BackupDamaged,
    Kind,
    decode_header,
    encode_frame,
    encode_header,
)
from kvstore.backup_format.piece import PieceCheck
from kvstore.backups.backup import manifest
from kvstore.base.errors import ERRORS, Code, Compacted, Invalid, KVError
from kvstore.operations.snapshots import SnapshotToken
from kvstore.operations.two_phase import Prepare
from kvstore.server.api.rest.backup import FORWARD_HEADER
from kvstore.server.service import shard_range
from kvstore.server.service.shards import Shards
from kvstore.storage.keys import DATA
from kvstore.storage.records import decode_data
from kvstore.storage.state.chunks import encode_chunk
from kvstore.testing import LocalCluster
from tests.backups.backup.pieces import CLUSTER, NOW_MS, PREFIX, frames_of, header, write_piece

HOUR = 3_600
NEVER_MS = 3_600_000
KEYS = [b"0", b"A", b"Z", b"a", b"b", b"m", b"n", b"z"]


class Follower:
    def __init__(self, cluster, http, kv, keyspace):
        self.cluster, self.http, self.kv = cluster, http, kv
        self.path = f"/v1/snapshots/{keyspace}"
        self.node = "n1"

    async def call(self, method, path, **options):
        async with self.http.request(method, f"http://{self.cluster.address(self.node)}{path}", **options) as response:
            body = await response.read()
        if response.status != 200:
            problem = msgspec.json.decode(body)
            raise ERRORS[Code[problem["code"]]](str(problem))
        return body

    async def cut(self, query=""):
        return msgspec.json.decode(await self.call("POST", f"{self.path}?ttl=600&archive=true{query}"))["snapshot"]

    async def changed(self, cut):
        return msgspec.json.decode(await self.call("POST", self.path + "/changed", json={"snapshot": cut}))["changed"]

    async def release(self, cut):
        await self.call("DELETE", self.path, json={"snapshot": cut})

    async def read(self, cut, since=None):
        """Each key's value, revision, TTL in hours and lease, or None for a tombstone; and the leases."""
        new, old = SnapshotToken.decode(cut), SnapshotToken.decode(since or cut)
        keys, leases = {}, set()
        for route in await self.kv.routes():
            for low, high, earlier in old.position.within(route.start, route.end):
                for start, end, revision in new.position.within(low, high):
                    query = {"start": start.decode(), "end": end.decode(), "revision": revision, "pin": old.pin.hex()}
                    query |= {"since": earlier} if since else {}
                    path, check = f"/v1/shards/{route.id}/backup", PieceCheck()
                    for frame in frames_of(
                        await self.call("GET", path, params=query, headers={FORWARD_HEADER: "true"})
                    ):
                        for at, (key, raw) in enumerate(check.accept(frame)):
                            one, lifetime = raw and decode_data(key, raw), (hours(check.ttls_ms[at]), check.leases[at])
                            keys[key[len(DATA + PREFIX) :]] = (one.value, one.mod_revision, *lifetime) if raw else None
                    assert check.info("", "", 0).header.since == (earlier if since else None)
                    leases |= {grant.id for grant in check.grants}
        return keys, leases


def hours(ttl_ms):
    return round(ttl_ms / 1_000 / HOUR)


@asynccontextmanager
async def following(cluster, keyspace="default"):
    async with aiohttp.ClientSession() as http, cluster.client(keyspace=keyspace, timeout=30) as kv:
        await kv.get("activated")
        yield Follower(cluster, http, kv, keyspace)


class Model:
    def __init__(self, cluster, kv, rng):
        self.cluster, self.kv, self.rng = cluster, kv, rng
        self.keys, self.leases = {}, set()

    async def step(self):
        rng, kv = self.rng, self.kv
        key, value, ttl = rng.choice(KEYS), b"%d" % rng.randrange(1_000), rng.choice([0, 1, 2, 3])
        lease = rng.choice(sorted(self.leases) or [0])
        match rng.randrange(10):
            case 0:
                self.leases.add(await kv.grant_lease(HOUR))
            case 1 if lease:
                await kv.revoke_lease(lease)
                self.leases.remove(lease)
                self.keys = {name: one for name, one in self.keys.items() if one[3] != lease}
            case 2 | 3 if lease:
                self.keys[key] = value, await kv.put(key, value, lease=lease), 0, lease
            case 4 | 5 | 6 if key in self.keys:
                await kv.set_ttl(key, ttl * HOUR or None)
                self.keys[key] = *self.keys[key][:2], ttl, 0
            case 7:
                await kv.delete(key)
                self.keys.pop(key, None)
            case _:
                self.keys[key] = value, await kv.put(key, value, ttl=ttl * HOUR or None), ttl, 0

    async def disturb(self):
        routes, key, admin = await self.kv.routes(), self.rng.choice(KEYS), self.cluster.nodes["n1"].admin
        match self.rng.randrange(4):
            case 0:
                await self.cluster.kill("n1")
                await self.cluster.start("n1")
                await self.cluster.wait_ready()
            case 1 if len(routes) > 1:
                await admin.merge(self.rng.choice(routes[:-1]).id)
            case _ if key not in [one.start for one in routes]:
                await admin.split([one.id for one in routes if one.start <= key][-1], key)

    async def steps(self, count):
        for _ in range(count):
            await self.step()


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *[pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2)]])
async def test_a_base_and_its_increments_give_each_cut(seed):
    async with LocalCluster(1) as cluster, following(cluster) as follower:
        model, old, restored = Model(cluster, follower.kv, random.Random(seed)), None, {}
        for _ in range(8):
            await model.steps(12)
            new, wanted = await follower.cut(), (dict(model.keys), set(model.leases))
            await model.steps(6)
            await model.disturb()
            await model.steps(6)
            changed, leases = await follower.read(new, old)
            restored = {key: one for key, one in (restored | changed).items() if one is not None}
            assert (restored, leases) == wanted == await follower.read(new)
            if old is not None:
                await follower.release(old)
            old = new


async def test_a_key_in_a_cut_never_has_a_lease_that_the_cut_lacks(monkeypatch):
    async with LocalCluster(1) as cluster, following(cluster) as follower:
        await cluster.nodes["n1"].admin.split(2, b"{")  # above the home key of every lease
        write, kv, granted = Shards.write, follower.kv, asyncio.get_running_loop().create_future()

        async def between_locks(shards, keyspace, operation, **options):
            locks = isinstance(operation, Prepare) and operation.txn is None
            if locks and operation.key:
                await asyncio.shield(granted)
            result = await write(shards, keyspace, operation, **options)
            if locks and not granted.done():
                lease = await kv.grant_lease(HOUR)
                await kv.put("~", "1", lease=lease)
                granted.set_result(lease)
            return result

        monkeypatch.setattr(Shards, "write", between_locks)
        monkeypatch.setattr(shard_range, "LOCK_SECONDS", 30)
        keys, leases = await follower.read(await follower.cut())
        assert {keys[b"~"][3]} == leases == {granted.result()}


@pytest.mark.slow
async def test_the_idle_check_sees_every_kind_of_change_and_wakes_no_shard():
    async with LocalCluster(3) as cluster, following(cluster) as follower:
        kv = follower.kv
        await kv.put("a", "1")
        await cluster.nodes[await cluster.leader()].admin.split(2, b"m")
        lease, cut = await kv.grant_lease(HOUR), await follower.cut()
        for change in (
            lambda: kv.put("z", "1"),
            lambda: kv.set_ttl("a", HOUR),
            lambda: kv.set_ttl("a", None),
            lambda: kv.revoke_lease(lease),
        ):
            assert not await follower.changed(cut)
            await change()
            assert await follower.changed(cut)
            cut = await follower.cut()
        shards = [route.id for route in await kv.routes()]

        async def asleep():
            assert not await follower.changed(cut)
            return all(
                node.multiraft.core.replicas[one].raw.asleep for node in cluster.nodes.values() for one in shards
            )

        await cluster.until(asleep)
        await follower.release(cut)
        with pytest.raises(Compacted):
            await follower.changed(cut)


async def test_any_node_serves_an_increment_without_a_flush():
    async with LocalCluster(1, flush_interval_ms=NEVER_MS) as cluster, following(cluster) as follower:
        await follower.kv.put("a", "1")
        old = await follower.cut()
        await follower.kv.delete("a")
        new, store = await follower.cut(), cluster.nodes["n1"].multiraft.environment.state_store
        flushed = store.shards()[2].applied_index
        assert await follower.read(new, old) == ({b"a": None}, set())
        assert store.shards()[2].applied_index == flushed
        admin = cluster.nodes["n1"].admin
        await admin.keyspaces.create("single", 1)
        await cluster.add("n2")
        async with following(cluster, "single") as other:
            old = await other.cut()
            revision = await other.kv.put("b", "1")
            new, other.node = await other.cut(), "n2"

            async def relayed():
                with suppress(KVError):
                    return await other.read(new, old) == ({b"b": (b"1", revision, 0, 0)}, set())

            await cluster.until(relayed)
            other.node = "n1"
            await other.release(old)
            for other.node in cluster.nodes:
                with pytest.raises(Compacted):
                    await other.read(new, old)
        assert admin.backups._open.used == 0


async def test_refusals(monkeypatch):
    async with LocalCluster(1) as cluster, following(cluster) as follower:
        await follower.kv.put("a", "1")
        cut = await follower.cut()
        pin = cut[1:33]
        for query in ("since=0&revision=1", f"since=0&pin={pin}", f"since=2&revision=1&pin={pin}", "revision=1&pin=x"):
            with pytest.raises(Invalid):
                await follower.call("GET", f"/v1/shards/2/backup?{query}")
        for query in (f"since=0&revision=1&pin={pin}", f"since=1&revision=9&pin={pin}", f"revision=1&pin={'0' * 32}"):
            with pytest.raises(Compacted):
                await follower.call("GET", f"/v1/shards/2/backup?{query}")
        with pytest.raises(Invalid, match="whole keyspace"):
            await follower.cut("&prefix=a")
        async with follower.kv.snapshot() as ordinary:
            with pytest.raises(Compacted):
                await follower.changed(ordinary.token)


def test_only_an_increment_has_tombstones_and_it_never_passes_for_a_base(tmp_path):
    increment = header(format=INCREMENT_FORMAT, since=5)
    (tombstone,) = frames_of(encode_frame(Kind.BLOCK, encode_chunk(2, 0, [(DATA + PREFIX + b"a", b"")], last=True)))

    def accept(head):
        check = PieceCheck()
        check.accept(*frames_of(encode_header(head)))
        return check.accept(tombstone)

    assert accept(increment) == [(DATA + PREFIX + b"a", b"")]
    for head in (header(), header(since=5), header(format=INCREMENT_FORMAT, since=1_001)):
        with pytest.raises(BackupDamaged):
            accept(head)
    assert msgspec.msgpack.decode(frames_of(encode_header(increment))[0].body)["format"] != frames.FORMAT
    assert decode_header(frames_of(encode_header(increment))[0].body) == increment
    piece = write_piece(tmp_path / "piece-000001.kvb", increment, {})
    with pytest.raises(BackupDamaged, match="is an increment"):
        manifest.finished(cluster=CLUSTER, keyspaces={"default": 1}, pieces=[piece], settings={}, ended_ms=NOW_MS)

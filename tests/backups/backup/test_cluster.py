"""Each piece of a backup is a linearizable read of its range, while shards and leaders change.

A restore reproduces it exactly, in a cluster of any size. Writers record every revision of their keys. A piece at
revision R must hold each key's last write at or below R. It must include everything that was acknowledged before the
backup began, and two keys of one group that are always written together must agree.
"""

import asyncio
import contextlib
import os
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path

import aiohttp
import pytest

from kvstore.backups.backup import manifest
from kvstore.backups.backup.files import open_backup
from kvstore.backups.backup.manifest import Manifest
from kvstore.backups.backup.verify import verify
from kvstore.base.errors import KVError, StaleRoute
from kvstore.base.origins import RESTORE_HEADER
from kvstore.base.shards import Route
from kvstore.cli.backups.backup import NICENESS
from kvstore.client import Client
from kvstore.operations import Item
from kvstore.server.admin.node_admin import NodeAdmin
from kvstore.testing import LocalCluster
from tests.backups.backup.contents import records_of
from tests.backups.backup.programs import end_of, kill, kvctl, kvctl_fails, start

GROUPS = 120
WRITERS = 6
BACKUPS_MIN, BACKUPS_MAX = 3, 12
FLOOR = 10**12


def group_of(number: int) -> str:
    return f"{{g{number:03d}}}"


def keys_of(number: int) -> tuple[bytes, bytes]:
    return f"{group_of(number)}/a".encode(), f"{group_of(number)}/b".encode()


@dataclass
class Load:
    """Writers that overwrite, and occasionally delete, both keys of a key group in one batch."""

    client: Client
    rng: random.Random = field(default_factory=lambda: random.Random(11))
    history: dict[bytes, list[tuple[int, bytes | None]]] = field(default_factory=dict)  # (revision, value), in order
    stopped: bool = False
    rounds: list[int] = field(default_factory=lambda: [0] * WRITERS)

    async def write(self, writer: int) -> None:
        count = 0
        while not self.stopped:
            for number in range(writer, GROUPS, WRITERS):
                count += 1
                value = None if count % 7 == 3 else b"%d.%d" % (writer, count) + bytes(self.rng.randrange(300))
                await self._write(number, value)
            self.rounds[writer] += 1

    async def _write(self, number: int, value: bytes | None) -> None:
        batch = self.client.batch()
        for key in keys_of(number):
            if value is None:
                batch.delete(key)
            else:
                batch.put(key, value)
        revision = (await batch.commit()).revision
        for key in keys_of(number) if revision else ():
            self.history.setdefault(key, []).append((revision, value))

    def at(self, key: bytes, revision: int) -> bytes | None:
        """Return the key's value as of this revision of its shard."""
        found = None
        for changed, value in self.history.get(key, ()):
            if changed <= revision:
                found = value
        return found

    async def has_gone_round(self, cluster: LocalCluster) -> None:
        """Wait until each writer has finished its current round of writes."""
        before = list(self.rounds)

        async def gone() -> bool:
            return all(now > then for now, then in zip(self.rounds, before, strict=True))

        await cluster.until(gone)

    def acknowledged(self) -> dict[bytes, int]:
        return {key: changes[-1][0] for key, changes in self.history.items()}


def check_pieces(folder: Path, load: Load, acknowledged: dict[bytes, int]) -> Manifest:
    files = open_backup(folder)
    found = manifest.read(files)
    for piece in found.pieces:
        held = {item.key: item for item in records_of(files, piece.file)}
        low, high = piece.header.start[4:], piece.header.end[4:] or b"\xff"
        for number in range(GROUPS):
            first, second = keys_of(number)
            if not low <= first < high:
                continue
            assert (first in held) == (second in held)
            for key in (first, second):
                expected = load.at(key, piece.header.revision)
                assert (held[key].value if key in held else None) == expected, (piece.file, key)
                assert acknowledged.get(key, 0) <= piece.header.revision, "it was acknowledged before the backup began"
        assert all(item.mod_revision <= piece.header.revision for item in held.values())
    return found


@dataclass
class Disturbances:
    """Runs splits, merges and leader transfers, each as fast as the cluster completes them."""

    cluster: LocalCluster
    client: Client
    rng: random.Random
    counts: Counter[str] = field(default_factory=Counter)
    stopped: bool = False

    async def run(self, kind: str, once: Callable[[], Awaitable[object]]) -> None:
        while not self.stopped:
            with contextlib.suppress(KVError):  # another operation is in progress on this shard
                await once()
                self.counts[kind] += 1
            await asyncio.sleep(0.05)

    @property
    def admin(self) -> NodeAdmin:
        return self.rng.choice(list(self.cluster.nodes.values())).admin

    async def shard(self) -> Route:
        return self.rng.choice(await self.client.routes())

    async def split(self) -> None:
        number = self.rng.randrange(1, GROUPS)
        key = keys_of(number)[0]
        shards = [one.id for one in await self.client.routes() if one.start <= key and (key < one.end or not one.end)]
        if not shards:
            raise StaleRoute("the client's routes have a gap during a split or merge")
        await self.admin.split(shards[0], group_of(number).encode())

    async def merge(self) -> None:
        if len(await self.client.routes()) > 4:
            await self.admin.merge((await self.shard()).id)

    async def transfer(self) -> None:
        await self.admin.transfer((await self.shard()).id, self.rng.choice(list(self.cluster.nodes)))

    @property
    def enough(self) -> bool:
        return self.counts["split"] > 5 and self.counts["merge"] > 1 and self.counts["transfer"] > 3


async def test_a_backup_under_writes_splits_merges_and_changes_of_leaders(tmp_path: Path) -> None:
    async with LocalCluster(3, flush_interval_ms=700) as cluster, cluster.client(timeout=30.0) as client:
        load = Load(client)
        disturbances = Disturbances(cluster, client, random.Random(4))
        pieces: list[int] = []
        async with asyncio.TaskGroup() as tasks:
            for writer in range(WRITERS):
                tasks.create_task(load.write(writer))
            await load.has_gone_round(cluster)
            for once in (disturbances.split, disturbances.merge, disturbances.transfer):
                tasks.create_task(disturbances.run(once.__name__, once))
            while len(pieces) < BACKUPS_MIN or (not disturbances.enough and len(pieces) < BACKUPS_MAX):
                acknowledged = load.acknowledged()
                folder = tmp_path / str(len(pieces))
                reported = await kvctl(cluster.endpoints, "backup", str(folder))
                assert verify(open_backup(folder))[1] == []
                await load.has_gone_round(cluster)
                pieces.append(len(check_pieces(folder, load, acknowledged).pieces))
                assert reported["pieces"] == pieces[-1]
            disturbances.stopped = load.stopped = True
        assert disturbances.enough, disturbances.counts
        assert max(pieces) > 3


async def everything(client: Client) -> list[Item]:
    return [item async for item in client.scan()]


async def filled(client: Client) -> list[Item]:
    """Write random binary keys with varying revisions and key versions, and return all items."""
    rng = random.Random(6)
    keys = [rng.randbytes(rng.randint(1, 480)) for _ in range(400)] + [bytes([one]) for one in range(256)]
    for part in (keys, keys[::3], keys[::5]):
        await client.put_many([(key, rng.randbytes(rng.choice((0, 10, 2_000)))) for key in part])
    await client.put(b"large", rng.randbytes(1 << 20))
    await client.delete(keys[0])
    return await everything(client)


@pytest.mark.parametrize(("nodes", "name"), [(1, "backup"), (3, "backup"), (3, "backup.tar")])
async def test_a_restore_brings_back_exactly_what_was_there(tmp_path: Path, nodes: int, name: str) -> None:
    folder = str(tmp_path / name)
    async with LocalCluster(1) as cluster, cluster.client() as client:
        before = await filled(client)
        async with aiohttp.ClientSession() as http:
            for at in ("ab", "20"):
                async with http.post(f"{cluster.endpoints[0]}/v1/shards/2/split", json={"at": at}) as response:
                    assert response.status == 200
            async with http.patch(f"{cluster.endpoints[0]}/v1/settings", json={"rebalance": False}) as response:
                assert response.status == 200
        reported = await kvctl(cluster.endpoints, "backup", folder)
        assert reported["records"] == len(before)
        assert "not empty" in await kvctl_fails(cluster.endpoints, "restore", folder)
    async with LocalCluster(nodes) as cluster, cluster.client() as client:
        answer = await kvctl(cluster.endpoints, "restore", folder, "--settings")
        assert answer["settings_skipped"] == []
        assert await everything(client) == before
        assert await kvctl(cluster.endpoints, "restore", folder), "done again, nothing changes"
        assert await everything(client) == before
        floor = answer["revisions"]["default"]
        assert floor > max(item.mod_revision for item in before) + FLOOR
        revision = await client.put(b"new", b"1")
        assert revision == floor + 1
        rows = (await cluster.nodes["n1"].admin.placement.settings())["settings"]
        assert {row["name"]: row["value"] for row in rows}["rebalance"] is False
        assert "not empty" in await kvctl_fails(cluster.endpoints, "restore", folder)
        assert await client.get(b"new") == b"1"


async def test_a_resumed_backup_omits_a_deleted_keyspace(tmp_path: Path) -> None:
    async with LocalCluster(1) as cluster, cluster.client(keyspace="orders") as orders:
        await cluster.nodes["n1"].admin.keyspaces.create("orders", None)
        await orders.put(b"a", b"1")
        assert (await kvctl(cluster.endpoints, "backup", str(tmp_path)))["records"] == 1
        (tmp_path / "manifest.json").unlink()
        await cluster.nodes["n1"].admin.keyspaces.delete("orders")
        summary = await kvctl(cluster.endpoints, "backup", str(tmp_path), "--resume")
        assert (summary["records"], [row["name"] for row in summary["keyspaces"]]) == (0, ["default"])


async def test_keyspaces_are_made_again(tmp_path: Path) -> None:
    folder = str(tmp_path / "backup")
    async with LocalCluster(3) as cluster, cluster.client() as client, cluster.client(keyspace="orders") as orders:
        await cluster.nodes["n2"].admin.keyspaces.create("first", None)
        await cluster.nodes["n1"].admin.keyspaces.create("orders", 1)
        await client.put(b"a", b"1")
        await orders.put_many([(b"%d" % number, b"order") for number in range(50)])
        before = [await everything(client), await everything(orders)]
        reported = await kvctl(cluster.endpoints, "backup", folder)
        assert (reported["records"], [row["name"] for row in reported["keyspaces"]]) == (
            51,
            ["default", "first", "orders"],
        )
    async with LocalCluster(1) as cluster, cluster.client() as client, cluster.client(keyspace="orders") as orders:
        await cluster.nodes["n1"].admin.keyspaces.create("orders", None)  # gets a different number than in the backup
        await kvctl(cluster.endpoints, "restore", folder)
        assert [await everything(client), await everything(orders)] == before
        rows = {row["name"]: row["number"] for row in await cluster.nodes["n1"].admin.keyspaces.all()}
        assert sorted(rows) == ["default", "first", "orders"]
        assert rows["orders"] < rows["first"]


async def test_nodes_that_have_other_names_here(tmp_path: Path) -> None:
    """The endpoints are reachable but the advertised addresses are not, as with containers seen from their host."""
    folder = str(tmp_path / "backup")
    elsewhere = "127.0.0.1:1"
    async with LocalCluster(1, advertise=elsewhere) as cluster, aiohttp.ClientSession() as http:
        for number in range(20):
            async with http.put(f"{cluster.endpoints[0]}/v1/kv/default/{number}", data=b"1") as response:
                assert response.status == 200
        assert (await kvctl(cluster.endpoints, "backup", folder))["records"] == 20
    async with LocalCluster(1, advertise=elsewhere) as cluster, aiohttp.ClientSession() as http:
        await kvctl(cluster.endpoints, "restore", folder)
        async with http.get(f"{cluster.endpoints[0]}/v1/kv/default/7") as response:
            assert await response.read() == b"1"


async def test_revisions_that_clients_remember_never_stand_for_something_else(tmp_path: Path) -> None:
    """A revision issued after the backup never satisfies a CAS in the restored cluster, even after repeated writes
    there. A revision from before the backup remains valid."""
    folder = str(tmp_path / "backup")
    async with LocalCluster(1) as cluster, cluster.client() as client:
        kept = await client.put(b"a", b"1")
        await kvctl(cluster.endpoints, "backup", folder)
        lost = [await client.put(b"a", b"later %d" % number) for number in range(5)]
        absent = await client.put(b"b", b"made after the backup")
    async with LocalCluster(1) as cluster, cluster.client() as client:
        await kvctl(cluster.endpoints, "restore", folder)
        given = [await client.put(b"b", b"again") for _ in range(5)]
        assert min(given) > max(*lost, absent) + FLOOR
        for revision in (*lost, absent):
            with pytest.raises(KVError):
                await client.cas(b"a", b"x", revision=revision)
        assert await client.cas(b"a", b"2", revision=kept) > FLOOR


@pytest.mark.parametrize(("name", "taken_in"), [("backup", "backup"), ("backup.tar", "backup.tar.part")])
async def test_killed_in_the_middle_it_continues(tmp_path: Path, name: str, taken_in: str) -> None:
    path, folder = tmp_path / name, tmp_path / taken_in
    async with LocalCluster(1) as cluster, cluster.client() as client:
        rng = random.Random(9)
        await client.put_many([(b"%04d" % number, rng.randbytes(4_000)) for number in range(1_000)])
        async with aiohttp.ClientSession() as http:
            for at in ("0250", "0500", "0750"):
                shard = (await client.routes())[-1].id
                async with http.post(f"{cluster.endpoints[0]}/v1/shards/{shard}/split", json={"at": at}) as response:
                    assert response.status == 200, await response.text()
        before = await everything(client)
        process = await start(cluster.endpoints, "backup", str(path), "--rate", "1")
        await cluster.until(_has(folder, 1))
        assert os.getpriority(os.PRIO_PROCESS, process.pid) >= NICENESS, "it would compete with a node beside it"
        await kill(process)
        pieces = count_pieces(folder)
        assert 0 < pieces < 4
        assert "never finished" in await kvctl_fails([], "backup", "verify", str(path))
        assert "not a valid backup" in await kvctl_fails(cluster.endpoints, "restore", str(path))
        reported = await kvctl(cluster.endpoints, "backup", str(path), "--resume")
        assert (reported["kept"], reported["pieces"], reported["records"]) == (pieces, 4, 1_000)
        assert left_over(tmp_path) == []
    async with LocalCluster(1) as cluster, cluster.client() as client:
        process = await start(cluster.endpoints, "restore", str(path))

        async def begun() -> bool:
            url, headers = f"{cluster.endpoints[0]}/v1/kv/default?limit=1", {RESTORE_HEADER: "1"}
            async with aiohttp.ClientSession(headers=headers) as http, http.get(url) as response:
                return bool((await response.json()).get("items"))

        await cluster.until(begun)
        await kill(process)
        code, _, err = await end_of(await start(cluster.endpoints, "restore", str(path)))
        assert code == 0, err
        assert "resuming an earlier restore" in err
        assert await everything(client) == before


def count_pieces(folder: Path) -> int:
    return len(list(folder.glob("*.kvb")))


def left_over(folder: Path) -> list[Path]:
    return list(folder.glob("**/*.part"))


def _has(folder: Path, pieces: int) -> Callable[[], Awaitable[bool]]:
    async def has() -> bool:
        return count_pieces(folder) >= pieces

    return has


async def test_nodes_that_die_meanwhile(tmp_path: Path) -> None:
    """The node that serves the backup is killed midway, and kvctl completes the backup from the other two."""
    folder = tmp_path / "backup"
    async with LocalCluster(3) as cluster, cluster.client() as client:
        rng = random.Random(2)
        await client.put_many([(b"%04d" % number, rng.randbytes(4_000)) for number in range(1_000)])
        before = await everything(client)
        process = await start(cluster.endpoints, "backup", str(folder), "--rate", "1.5")
        await cluster.until(_being_read(cluster))
        (reading,) = [name for name, node in cluster.nodes.items() if node.admin.backups._open.used]
        await cluster.kill(reading)
        code, _, err = await end_of(process)
        assert code == 0, err
        files = open_backup(folder)
        assert [item for one in manifest.read(files).pieces for item in records_of(files, one.file)] == before


def _being_read(cluster: LocalCluster) -> Callable[[], Awaitable[bool]]:
    async def read() -> bool:
        return any(node.admin.backups._open.used for node in cluster.nodes.values())

    return read

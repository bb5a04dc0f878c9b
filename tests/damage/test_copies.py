"""A copy whose source meets damage is taken from another replica, and is complete."""

import asyncio
import base64
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

import pytest
from msgspec.structs import replace

from kvstore.backups.archive import merge
from kvstore.backups.archive.catalog import Archive, NotRestorable
from kvstore.backups.backup import manifest
from kvstore.backups.backup.files import open_backup
from kvstore.backups.backup.snapshots import BackupSnapshots
from kvstore.backups.backup.store import DirectoryStore
from kvstore.base.errors import NotFound
from kvstore.remote.rest import Rest
from kvstore.remote.shard_routes import parse_routes
from kvstore.server.api.rest.backup import BackupEndpoint, BackupRelay
from kvstore.testing import ThreadedCluster
from kvstore.testing.polling import eventually
from tests.backups.archive.follower_process import follow  # noqa: F401
from tests.backups.backup.contents import records_of
from tests.cli.conftest import Kvctl, endpoints_of, on_loop, wait_members
from tests.damage.disks import SETTINGS, Damage, flip, flush, follower, marker, new_keyspace, rest, shard_of
from tests.server.api.etcd.clients import GrpcClient
from tests.server.api.etcd.snapshot_files import save

pytestmark = pytest.mark.slow

KEYS = 1_500  # several blocks, so that the last key's damage is met in the middle of a stream
LAST = b"%04d" % (KEYS - 1)


def sample():
    return {b"%04d" % number: bytes(300) + marker() for number in range(KEYS)}


@pytest.fixture
def filled(cluster):
    """A keyspace, its shard and its data."""
    (keyspace, shard), data = new_keyspace(cluster), sample()
    with cluster.sync_client(keyspace=keyspace, timeout=30) as kv:
        kv.put_many(data)
    return keyspace, shard, data


def first_source(cluster, shard):
    """The node that kvctl asks first."""
    leader = cluster.address(cluster.leader(shard))

    def sources():
        routes = parse_routes(json.loads(rest(cluster, "n1", "GET", "routes")))
        return next((route.sources for route in routes if route.shard == shard and route.leader == leader), None)

    address = eventually(sources)[0]
    return next(name for name in cluster.nodes if cluster.address(name) == address)


def backed_up(endpoints, keyspace, folder, exit_code=0):
    Kvctl(endpoints)("backup", str(folder), "--only", keyspace, exit_code=exit_code)
    files = open_backup(folder)
    return {item.key: item.value for piece in manifest.read(files).pieces for item in records_of(files, piece.file)}


@pytest.mark.parametrize(("key", "snapshot"), [(b"0000", True), (LAST, False)])
def test_a_backup_is_complete(cluster, filled, tmp_path, monkeypatch, key, snapshot):
    keyspace, shard, data = filled
    if not snapshot:

        async def refused(self, number):
            self.problems[number] = "no snapshot"

        monkeypatch.setattr(BackupSnapshots, "_take", refused)
    with Damage(cluster, first_source(cluster, shard), shard, data[key][-24:]):
        assert backed_up(endpoints_of(cluster), keyspace, tmp_path / "backup", 0 if snapshot else 1) == data


def test_a_backup_that_can_reach_only_the_damaged_node_is_complete(cluster, filled, tmp_path, monkeypatch):
    keyspace, shard, data = filled
    name = cluster.leader(shard)
    only = f"http://{cluster.address(name)}"
    monkeypatch.setattr(Rest, "url", lambda self, _: only)
    with Damage(cluster, name, shard, data[LAST][-24:]):
        assert backed_up(only, keyspace, tmp_path / "backup") == data


@contextmanager
def restarting_in_a_stream(cluster, name, monkeypatch):
    """Kills and starts the node once it has sent the first block of a piece."""
    stream, reached = BackupEndpoint._stream, Event()

    async def stalling(self, source, since, response, sent):
        def stall(size):
            sent(size)
            if size > 10_000 and not reached.is_set():
                reached.set()
                self._bucket.reserve(1 << 40, now=asyncio.get_running_loop().time())

        await stream(self, source, since, response, stall if self._pieces._node_name == name else sent)

    def restart():
        assert reached.wait(60)
        cluster.kill(name)
        cluster.start(name)
        cluster.wait_ready()

    monkeypatch.setattr(BackupEndpoint, "_stream", stalling)
    with ThreadPoolExecutor(1) as pool:
        restarted = pool.submit(restart)
        yield
        restarted.result()


def test_a_backup_is_complete_if_its_source_restarts(cluster, filled, tmp_path, monkeypatch):
    keyspace, shard, data = filled
    with restarting_in_a_stream(cluster, first_source(cluster, shard), monkeypatch):
        assert backed_up(endpoints_of(cluster), keyspace, tmp_path / "backup") == data


def test_an_export_is_complete_and_of_one_moment(cluster, filled):
    keyspace, shard, data = filled
    with Damage(cluster, cluster.leader(shard), shard, data[LAST][-24:]):
        done = Kvctl(endpoints_of(cluster))("export", "-", "--keyspace", keyspace)
    assert "warning" not in done.stderr
    rows = [json.loads(line) for line in done.stdout.splitlines()]
    values = [row["value"].encode() if "value" in row else base64.b64decode(row["value_base64"]) for row in rows]
    assert dict(zip([row["key"].encode() for row in rows], values, strict=True)) == data


def archived(folder, keyspace):
    archive = Archive(DirectoryStore(folder))
    try:
        return {row.key: row.record.value for row in merge.records(archive, archive.resolve(keyspace))}
    except NotRestorable:
        return None


def test_an_archive_gets_a_complete_base_and_increment(cluster, filled, follow, tmp_path):  # noqa: F811
    keyspace, shard, data = filled
    folder, options = tmp_path / "arc", (endpoints_of(cluster), "--only", keyspace)
    with Damage(cluster, first_source(cluster, shard), shard, data[LAST][-24:]):
        process = follow(*options)
        assert eventually(lambda: archived(folder, keyspace)) == data
    process.kill()
    process.wait()

    replaced = marker()
    with cluster.sync_client(keyspace=keyspace, timeout=30) as kv:
        kv.put(b"new", replaced)
        kv.put(b"new", b"last")
    with Damage(cluster, first_source(cluster, shard), shard, replaced):  # only history has this value
        follow(*options)
        eventually(lambda: archived(folder, keyspace) == data | {b"new": b"last"})
    (row,) = Kvctl(options[0]).json("archive", "list", "arc")["keyspaces"]
    assert (len(row["ranges"]), row["gaps"]) == (1, [])


@pytest.fixture(scope="module")
def etcd_data(cluster):
    data = sample()
    with cluster.sync_client(keyspace="etcd", timeout=30) as kv:
        kv.put_many(data)
    return data


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_an_etcd_snapshot_from_a_damaged_node_equals_an_earlier_one(cluster, etcd_data, role):
    shard = shard_of(cluster, "etcd")
    name = cluster.leader(shard) if role == "leader" else follower(cluster, shard)
    with GrpcClient(cluster.etcd_address(name)) as client:
        expected = save(client)
        assert etcd_data[LAST] in expected
        with Damage(cluster, name, shard, etcd_data[LAST][-24:]):
            assert save(client) == expected


def test_an_etcd_snapshot_begins_again_if_the_replica_that_it_relays_fails(cluster, etcd_data, monkeypatch):
    shard = shard_of(cluster, "etcd")
    own, source, _ = sorted(cluster.nodes)
    relay = BackupRelay.open
    preferred = []

    async def absent(*_):
        raise NotFound("this node has no replica")

    def open_preferred_first(self, route, *rest):
        if preferred:
            name = preferred.pop()
            route = replace(route, replicas=tuple(one for one in route.replicas if one[0] == name))
        return relay(self, route, *rest)

    with GrpcClient(cluster.etcd_address(own)) as client:
        expected = save(client)
        monkeypatch.setattr(cluster.nodes[own].admin.backups, "open", absent)
        monkeypatch.setattr(BackupRelay, "open", open_preferred_first)
        preferred.append(source)
        with Damage(cluster, source, shard, etcd_data[LAST][-24:]):
            assert save(client) == expected
        preferred.append(source)
        with restarting_in_a_stream(cluster, source, monkeypatch):
            assert save(client) == expected


@pytest.mark.parametrize("reachable", ["all nodes", "one node"])
def test_a_backup_comes_from_a_replica_with_damaged_history_if_the_others_have_damaged_keys(
    tmp_path, monkeypatch, reachable
):
    with ThreadedCluster(3, **SETTINGS) as cluster, cluster.sync_client(timeout=30) as kv:
        wait_members(cluster, 3)
        data = sample()
        kv.put(b"0000", old := marker())
        kv.put_many(data)
        flush(cluster, 2)
        for name, text in (("n1", data[LAST]), ("n2", data[b"0001"]), ("n3", old)):
            flip(cluster.folder / name, text)
        on_loop(cluster, scrub)
        eventually(lambda: all(node.multiraft.core.replicas[2].has_damage for node in cluster.nodes.values()))
        if reachable == "one node":
            monkeypatch.setattr(Rest, "url", lambda self, _: f"http://{cluster.address('n1')}")
        assert backed_up(f"http://{cluster.address('n1')}", "default", tmp_path / "backup") == data


async def scrub(local):
    for node in local.nodes.values():
        node.multiraft.repairs.on_damage()

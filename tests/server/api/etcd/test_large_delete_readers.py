"""Readers that arrive in the middle of a delete that takes several entries see all of it or none."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from itertools import islice

import pytest

from kvstore.client import SyncClient
from kvstore.server.multiraft.backup import increment_source
from kvstore.server.replica import lock_waits
from kvstore.server.replica.maintainer import Maintainer
from kvstore.server.state import history_reads, large_delete, nested
from kvstore.testing.polling import eventually
from tests.backups.backup.programs import MAIN
from tests.server.api.etcd.clients import GatewayClient, GrpcClient, Refused
from tests.server.api.etcd.servers import EtcdCluster

pytestmark = pytest.mark.slow

KEYS = [b"k%03d" % number for number in range(100)]
SPAN = {"key": b"k", "range_end": b"l"}


class Scene:
    """Two nodes' clients of a keyspace with KEYS, of which the last has a lease. Its delete stops half way."""

    def __init__(self, cluster, etcd, pool):
        self.cluster, self.etcd, self.pool = cluster, etcd, pool
        self.paused = True
        self.lease = etcd.call("LeaseGrant", TTL=600).ID
        etcd.call("Put", key=b"other", value=b"stays")
        etcd.call("Txn", success=[{"request_put": {"key": key, "value": key}} for key in KEYS[:-1]])
        self.before = etcd.call("Put", key=KEYS[-1], value=KEYS[-1], lease=self.lease).header.revision

    def command(self, *arguments):
        return [sys.executable, "-c", MAIN, *map(str, arguments), "--endpoints", ",".join(self.cluster.endpoints)]

    def kvctl(self, *arguments):
        done = subprocess.run(self.command(*arguments), capture_output=True, text=True, timeout=90, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def states(self):
        replicas = [one for node in self.cluster.nodes.values() for one in list(node.multiraft.core.replicas.values())]
        return [one.state for one in replicas if one.state and one.state.settings and one.state.settings.etcd]

    def begin(self):
        deleting = self.pool.submit(self.etcd.call, "DeleteRange", **SPAN)
        eventually(lambda: all(one.deletion and is_half_done(one) for one in self.states()))
        self.before = self.etcd.call("Put", key=b"other", value=b"passes").header.revision
        return deleting

    def keys(self, keyspace):
        with SyncClient(self.cluster.endpoints, keyspace=keyspace) as kv:
            return [one.key for one in kv.scan()]


def is_half_done(state):
    return sum(state.deletion.counts) >= len(KEYS) // 2


@pytest.fixture
def scene(monkeypatch):
    monkeypatch.setattr(nested, "SPREAD_KEYS", 8)
    monkeypatch.setattr(large_delete, "STEP_KEYS", 20)
    monkeypatch.setattr(history_reads, "PART_COST_BYTES", 1 << 30)
    monkeypatch.setattr(increment_source, "CHANGES_BYTES_MAX", 5_000)  # an increment has several pieces
    proceed = Maintainer.continue_delete

    def continue_delete(maintainer, state):
        if not (made.paused and is_half_done(state)):
            proceed(maintainer, state)

    with EtcdCluster() as cluster, GrpcClient(cluster.etcd_address("n1")) as etcd, ThreadPoolExecutor(16) as pool:
        made = Scene(cluster, etcd, pool)
        monkeypatch.setattr(Maintainer, "continue_delete", continue_delete)
        try:
            yield made
        finally:
            made.paused = False


def test_reads_and_watches(scene):
    etcd, pool, cluster = scene.etcd, scene.pool, scene.cluster
    with (
        SyncClient(cluster.endpoints, keyspace="etcd") as kv,
        kv.snapshot() as snapshot,
        kv.watch(prefix="k", previous=True) as native,
        GatewayClient(cluster.etcd_address("n2")) as gateway,
        GrpcClient(cluster.etcd_address("n3")) as other,
    ):
        first = scene.before
        checksum = etcd.call("HashKV", revision=first).hash
        deleting = scene.begin()
        during = datetime.now(UTC)
        counts = [
            pool.submit(lambda: other.call("Range", **SPAN, count_only=True).count),
            pool.submit(lambda: len(other.call("Range", **SPAN, serializable=True).kvs)),
            pool.submit(lambda: kv.count(prefix="k")),
        ]
        past = pool.submit(other.call, "Range", **SPAN, revision=scene.before)
        pinned = pool.submit(lambda: [one.key for one in snapshot.scan(prefix="k")])
        hashed = pool.submit(other.call, "HashKV", revision=first)
        leased = pool.submit(other.call, "LeaseTimeToLive", ID=scene.lease, keys=True)
        assert other.call("Range", key=b"other").header.revision == scene.before
        lines = gateway.post("Watch", create_request={**SPAN, "prev_kv": True})
        assert json.loads(lines.readline())["result"]["created"]
        scene.paused = False

        assert (deleting.result().deleted, deleting.result().header.revision) == (len(KEYS), scene.before + 1)
        assert [one.result() for one in counts] == [0, 0, 0]
        assert [one.value for one in past.result().kvs] == pinned.result() == KEYS
        assert past.result().kvs[-1].lease == scene.lease
        assert (hashed.result().hash, list(leased.result().keys)) == (checksum, [])
        assert other.call("Range", **SPAN, revision=scene.before, count_only=True).count == len(KEYS)
        with lines:
            assert len(json.loads(lines.readline())["result"]["events"]) == len(KEYS)
        events = islice((one for one in native if one.type != "progress"), len(KEYS))
        assert [(one.key, one.mod_revision) for one in events] == [(key, scene.before + 1) for key in KEYS]
        assert [one.key for one in kv.scan_at(during, prefix="k")] == KEYS
        assert [one.key for one in islice(kv.range_history(prefix="k", limit=len(KEYS)), len(KEYS))] == KEYS
        scene.kvctl("rewind", "--keyspace=etcd", "--prefix=k", "--to", during.isoformat(), "--yes")
        assert [one.key for one in kv.scan(prefix="k")] == KEYS[:-1]  # it skips leased keys


def test_a_writer_of_other_keys_and_its_watcher_do_not_wait(scene):
    with GrpcClient(scene.cluster.etcd_address("n2")) as other, other.stream("Watch") as watch:
        watch.send(create_request={"key": b"a", "range_end": b"z"})
        assert watch.receive().created
        deleting = scene.begin()
        inside = [scene.pool.submit(other.call, "Put", key=b"k%d" % number) for number in range(8)]
        for number in range(2, 22):
            assert other.call("Put", key=b"other").header.revision == scene.before + number - 1
        seen = []
        while len(seen) < 21:
            seen += [one.kv.mod_revision for one in watch.receive().events]
        assert seen == list(range(scene.before, scene.before + 21))
        assert not any(one.done() for one in (deleting, *inside))
        scene.paused = False
        revision = deleting.result().header.revision
        assert min(one.result().header.revision for one in inside) == revision + 1 == seen[-1] + 2
        events = watch.receive().events[: len(KEYS)]
        assert [(one.kv.key, one.kv.mod_revision) for one in events] == [(key, revision) for key in KEYS]


def test_requests_beyond_a_small_part_of_the_pool_are_refused_instead_of_waiting(scene, monkeypatch):
    monkeypatch.setattr(lock_waits, "DELETE_WAITERS_DIVISOR", 1 << 40)
    monkeypatch.setattr(lock_waits, "LOCK_WAIT_MS", 60_000)
    deleting = scene.begin()
    replicas = [one for node in scene.cluster.nodes.values() for one in list(node.multiraft.core.replicas.values())]
    with SyncClient(scene.cluster.endpoints, keyspace="etcd") as kv:
        first = scene.pool.submit(kv.put, "k1", "waits")
        eventually(lambda: any(one.lock_waits.waiters for one in replicas))
        for method in ("Put", "Range"):
            with pytest.raises(Refused, match="too many requests"):
                scene.etcd.call(method, key=b"k2")
        scene.etcd.call("Put", key=b"other")
        scene.paused = False
        assert first.result() == deleting.result().header.revision + 1


def test_backups_and_the_archive(scene, tmp_path):
    archive, backups = tmp_path / "archive", [node.admin.backups for node in scene.cluster.nodes.values()]

    def cuts():
        found = [json.loads(path.read_bytes()) for path in sorted(archive.glob("cuts/*/*.json"))]
        return [one for one in found if one.get("keyspace", {}).get("name") == "etcd"]

    async def opened_revision():
        backup = await backups[0].open(scene.states()[0].group, b"", b"")
        backup.close()
        return backup.revision

    command = scene.command("archive", "follow", archive, "--interval=1", "--only=etcd")
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as follower:
        try:
            eventually(cuts)
            deleting = scene.begin()
            scene.kvctl("check")
            backup = scene.pool.submit(scene.kvctl, "backup", tmp_path / "backup", "--only=etcd")
            opened = scene.pool.submit(scene.cluster._call, opened_revision())
            eventually(lambda: backups[0]._open.used or opened.done())
            scene.paused = False
            assert opened.result() == deleting.result().header.revision
            backup.result()
            eventually(lambda: any(one["header"]["revision"] > scene.before for one in cuts()[-1]["pieces"]))
        finally:
            follower.kill()
    assert [one["kind"] for one in cuts()].count("base") == 1
    for name in ("backup", "archive"):
        scene.kvctl("restore", tmp_path / name, "--only=etcd", "--as", name)
        assert scene.keys(name) == [b"other"]

"""`kvctl archive follow`, `list` and `prune`, with the follower as a process and real nodes."""

import json
import os
import shutil
import signal
import socket
import urllib.request
from contextlib import suppress
from pathlib import Path

import pytest

from kvstore.backups.archive.catalog import Archive
from kvstore.backups.backup.store import DirectoryStore
from kvstore.server.transport.certificates import make_ca, make_node
from kvstore.testing import ThreadedCluster
from kvstore.testing.local_cluster import FreePort
from kvstore.testing.polling import eventually
from tests.backups.archive import follower_process
from tests.backups.archive.follower_process import ROOT, contents
from tests.cli.conftest import Kvctl

follow = follower_process.follow

pytestmark = pytest.mark.slow

SECONDS_MAX = 90


def listed(ctl, name="default"):
    return [one for one in ctl.json("archive", "list", "arc")["keyspaces"] if one["name"] == name]


def test_an_unread_log_stops_no_cut(follow):
    os.mkfifo("follower.log")
    pipe = os.open("follower.log", os.O_RDWR | os.O_NONBLOCK)
    try:
        with suppress(BlockingIOError):
            while True:
                os.write(pipe, b"." * 4_096)
        with ThreadedCluster(1) as cluster:
            kv, follower = cluster.sync_client(timeout=30), follow(cluster.endpoints[0])
            kv.put("a", "1")
            eventually(lambda: contents() == {"a": ("1", False)})
            while len(os.read(pipe, 1 << 20)) == 1 << 20:
                pass
            kv.put("b", "1")
            follower.terminate()
            assert follower.wait(SECONDS_MAX) == 0 and "b" in contents()
        assert os.read(pipe, 1 << 20).endswith(b" stopped\n")
    finally:
        os.close(pipe)
        os.unlink("follower.log")


def test_following_through_changes_kills_and_a_restore(follow):
    with ThreadedCluster(1) as cluster:
        ctl, kv = Kvctl(cluster.endpoints[0]), cluster.sync_client(timeout=30)
        kv.put_many({"a": "1", "z": "1"})
        kv.put("t", "1", ttl=3_600)
        killed = follow(ctl.endpoints)
        eventually(lambda: contents() == {"a": ("1", False), "t": ("1", True), "z": ("1", False)})
        killed.kill()

        ctl("shards", "split", str(kv.routes()[0].id), "--at", "m")
        ctl("ttl", "t", "--remove")
        kv.delete("a")
        ctl("keyspaces", "create", "k8s", "--kind", "etcd")
        ctl("put", "pod", "1", "--keyspace", "k8s")
        first = follow(ctl.endpoints)
        eventually(lambda: contents() == {"t": ("1", False), "z": ("1", False)})
        eventually(lambda: contents("k8s") == {"pod": ("1", False)})

        second = follow(ctl.endpoints)
        assert first.wait(SECONDS_MAX) == 4
        assert "another follower has taken over" in Path("follower.log").read_text()
        ctl("keyspaces", "delete", "k8s", "--yes")
        ctl("keyspaces", "create", "k8s")
        kv.delete_range("a", "zz")
        eventually(lambda: contents("k8s") == contents() == {} and listed(ctl, "k8s")[0]["ended"])
        assert [(len(one["ranges"]), one["gaps"]) for one in listed(ctl)] == [(1, [])]

        ctl("put", "r", "1", "--keyspace", "k8s")
        ctl("backup", "b", "--only", "k8s")
        ctl("restore", "b", "--as", "default")
        eventually(lambda: contents() == {"r": ("1", False)})
        assert listed(ctl)[0]["gaps"][-1]["reason"] == "history was lost"
        assert "history was lost" in ctl("archive", "list", "arc").stdout

        second.send_signal(signal.SIGTERM)
        assert second.wait(SECONDS_MAX) == 0
        assert "Traceback" not in Path("follower.log").read_text()
    ctl("archive", "verify", "arc")
    assert ctl.json("archive", "prune", "arc")["cuts"] == 0
    assert ctl.json("archive", "prune", "arc", "--retain", "0")["cuts"] > 0
    assert (len(listed(ctl, "k8s")), contents()) == (1, {"r": ("1", False)})
    ctl("archive", "verify", "arc")


def test_a_replacement_is_refused_until_it_is_restored_or_adopts_the_archive(follow):
    with ThreadedCluster(1) as old, ThreadedCluster(1) as new, ThreadedCluster(1) as staging:
        old.sync_client().put("k", "old")
        ctl, other = Kvctl(new.endpoints[0]), Kvctl(staging.endpoints[0])
        survivor = follow(f"{old.endpoints[0]},{new.endpoints[0]}")
        eventually(lambda: contents() == {"k": ("old", False)})
        old.kill("n1")
        assert survivor.wait(SECONDS_MAX) == 1
        assert "run kvctl restore first" in Path("follower.log").read_text()

        assert ctl.json("restore", "arc")["records"] == 1
        assert [row["restored"] for row in archives(new)] == [True]
        ctl("standby", "promote", "arc", "--failover")
        follower = follow(ctl.endpoints, "--interval", "1h", "--retain", "30")
        eventually(lambda: len(listed(ctl)) == 2)
        assert [row["restored"] for row in archives(new)] == [False]
        ctl("put", "k", "cut")
        at = ctl.json("archive", "cut", "arc")["at"]
        ctl("put", "k", "last")
        follower.terminate()
        assert (follower.wait(SECONDS_MAX), contents()) == (0, {"k": ("last", False)})
        assert "--retain 30 is ambiguous" in Path("follower.log").read_text()
        assert [one["retain_seconds"] for one in ctl.json("archive", "list", "arc")["histories"]] == [7 * 86_400]

        assert "belongs to cluster" in other.error("archive", "follow", "arc", exit_code=1)
        assert [row["keyspaces"][0]["has_cut"] for row in archives(staging)] == [False]
        follow(other.endpoints, "--adopt")
        eventually(lambda: len(listed(ctl)) == 3)
        assert "--history ID" in other.error("restore", "arc", exit_code=1)
        other("restore", "arc", "--history", "main", "--at", at, "--as", "copy")
        assert staging.sync_client(keyspace="copy").get("k") == b"cut"
        assert staging.sync_client(keyspace="copy").put("n", "1") > new.sync_client().put("n", "1")
        assert other.json("archive", "verify", "arc")["sound"]


def test_a_follower_that_starts_without_its_volume_is_refused_and_another_archive_there_is_noticed(follow):
    def run(until):
        follower = follow(ctl.endpoints)
        eventually(until)
        follower.terminate()
        assert follower.wait(SECONDS_MAX) == 0

    def is_replaced():
        return archives(cluster)[0]["replaced_seconds"] is not None

    with ThreadedCluster(1) as cluster:
        ctl = Kvctl(cluster.endpoints[0])
        run(lambda: any(one["has_cut"] for row in archives(cluster) for one in row["keyspaces"]))
        Path("arc").rename("volume")
        assert "mount its volume" in ctl.error("archive", "follow", "arc", exit_code=1)
        assert "mount its volume" in ctl.error("archive", "cut", "arc", exit_code=1)
        ctl("archive", "cut", "other")
        shutil.copytree("other", "arc", dirs_exist_ok=True)
        run(is_replaced)
        assert "began another archive there" in ctl("doctor", exit_code=1).stdout
        Path("arc").rename("mount-point")
        Path("volume").rename("arc")
        run(lambda: not is_replaced())


def archives(cluster):
    with urllib.request.urlopen(f"{cluster.endpoints[0]}/v1/archives") as response:
        return json.load(response)


def test_a_follower_outlives_the_only_node_that_it_was_given(follow):
    with ThreadedCluster(3) as cluster, cluster.sync_client(timeout=60) as kv:
        follower = follow(cluster.address("n1"))
        eventually(lambda: contents() == {})
        cluster.kill("n1")
        kv.put("k", "1")
        eventually(lambda: contents() == {"k": ("1", False)})
        follower.terminate()
        assert follower.wait(SECONDS_MAX) == 0


def test_a_secured_cluster_through_one_node(follow, tmp_path):
    ca = make_ca()
    node = make_node(ca, "node", ["127.0.0.1"], days=90)
    files = {"tls_ca": ca.cert, "tls_cert": node.cert, "tls_key": node.key}
    for name, data in files.items():
        Path(name).write_bytes(data)
    Path("root").write_text(ROOT)
    root, reader = (("--ca-file", "tls_ca", "--token-file", name) for name in ("root", "reader"))
    with (
        socket.socket() as closed,
        ThreadedCluster(3, root_tokens=(ROOT,), **{one: tmp_path / one for one in files}) as cluster,
    ):
        closed.bind(("127.0.0.1", 0))
        ctl = Kvctl(cluster.address("n2"))
        Path("reader").write_text(ctl.json("tokens", "create", "reader", "--grant", "default:read", *root)["token"])
        assert "needs the admin role" in ctl.error("archive", "follow", "arc", *reader, exit_code=1)
        assert "no keyspace" in ctl.error("archive", "follow", "arc", "--only", "typo", *reader, exit_code=3)
        assert not Path("arc").exists()

        address = f"127.0.0.1:{closed.getsockname()[1]}"
        first = follow(ctl.endpoints, "--only", "default", *reader, closed=address)
        eventually(lambda: contents() == {})
        Path("reader").write_text(ctl.json("tokens", "rotate", "reader", *root)["token"])
        ctl("put", "k", "1", *root)
        eventually(lambda: contents() == {"k": ("1", False)})
        ctl("keyspaces", "create", "other", *root)
        assert "no cut of other" in ctl("archive", "cut", "arc", *root).stderr

        follow(ctl.endpoints, *root, closed=address)
        assert first.wait(SECONDS_MAX) == 4
        assert [one.name for one in Archive(DirectoryStore(Path("arc"))).cluster_at().policy.credentials] == ["reader"]
        cluster.kill("n1")
        cluster.sync_client(timeout=60).put("k", "2")
        eventually(lambda: contents() == {"k": ("2", False)})
        assert listed(ctl)[0]["gaps"] == []


@pytest.mark.parametrize(
    ("arguments", "exit_code", "message"),
    [
        (("list", "none"), 3, "no archive"),
        (("prune", "none", "--retain", "30"), 2, "ambiguous"),
        (("prune", "none"), 3, "no archive"),
        (("follow", "none", "--timeout", "0.2"), 1, "UNREACHABLE"),
        (("follow", "none", "--interval", "0"), 2, "from 10ms to 1d"),
        (("follow", "none", "--interval", "nan"), 2, "expected a duration"),
        (("follow", "none", "--retain", "0"), 2, "at least 1s"),
    ],
)
def test_errors(tmp_path, monkeypatch, arguments, exit_code, message):
    monkeypatch.chdir(tmp_path)
    port = FreePort.take()
    try:
        assert message in Kvctl(port.address)("archive", *arguments, exit_code=exit_code).stderr
    finally:
        port.close()
    assert list(tmp_path.iterdir()) == []

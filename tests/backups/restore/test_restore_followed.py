"""A secured cluster is followed, lost, and restored into another as it was before a mistake."""

from datetime import UTC, datetime
from pathlib import Path

import pytest

from kvstore.backups.archive.catalog import Archive
from kvstore.backups.backup.store import DirectoryStore
from kvstore.testing import ThreadedCluster
from kvstore.testing.polling import eventually
from tests.backups.archive.follower_process import ROOT, contents, follow  # noqa: F401
from tests.cli.conftest import Kvctl

pytestmark = pytest.mark.slow


def test_restoring_to_before_a_mistake(follow, monkeypatch):  # noqa: F811
    monkeypatch.setenv("KVCTL_TOKEN", ROOT)
    with ThreadedCluster(1, root_tokens=(ROOT,)) as cluster:
        ctl, kv = Kvctl(cluster.endpoints[0]), cluster.sync_client(timeout=30)
        ctl("keyspaces", "create", "k8s", "--kind", "etcd")
        token = ctl.json("tokens", "create", "app", "--grant", "default:read")["token"]
        kv.put_many({"a": "1", "z": "1"})
        kv.put("kept", "1", ttl=3_600)
        follower = follow(ctl.endpoints)
        eventually(contents)
        ctl("shards", "split", str(kv.routes()[0].id), "--at", "m")
        ctl("ttl", "kept", "--remove")
        lease = ctl("lease", "grant", "1h", "--keyspace", "k8s").stdout.strip()
        ctl("put", "pod", "1", "--lease", lease, "--keyspace", "k8s")
        kv.delete("a")
        kv.put("timed", "1", ttl=3_600)
        before = {"kept": ("1", False), "timed": ("1", True), "z": ("1", False)}
        eventually(lambda: contents() == before and contents("k8s"))
        item, time = ctl.json("get", "z"), datetime.now(UTC).isoformat()
        kv.delete_range("a", "zz")
        ctl("tokens", "revoke", "app")
        ctl("keyspaces", "create", "later")
        eventually(lambda: contents() == contents("later") == {})
        eventually(lambda: not Archive(DirectoryStore(Path("arc"))).cluster_at().policy.credentials)
        assert ctl.json("archive", "verify", "arc")["sound"]
        follower.kill()
    with ThreadedCluster(1, root_tokens=(ROOT,)) as cluster:
        ctl = Kvctl(cluster.endpoints[0])
        answer = ctl.json("restore", "arc", "--at", time)
        assert (list(answer["cuts"]), answer["records"], answer["credentials"]) == (["default", "k8s"], 4, 0)
        ctl("lease", "revoke", lease, "--keyspace", "k8s")
        eventually(lambda: ctl("get", "pod", "--keyspace", "k8s", exit_code=None).exit_code == 3)
        assert ctl.json("get", "z") == item
        assert ctl.json("ttl", "kept")["ttl"] is None
        assert ctl.json("ttl", "timed")["ttl"] > 3_000
        ctl("get", "a", exit_code=3)
        monkeypatch.setenv("KVCTL_TOKEN", token)
        assert "UNAUTHENTICATED" in ctl("get", "z", exit_code=None).stderr

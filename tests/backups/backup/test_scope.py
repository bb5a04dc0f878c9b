"""Backup and restore of single keyspaces, credentials and limits, on real clusters."""

import json
import urllib.request
from pathlib import Path

import pytest

from kvstore.backups.backup.files import open_backup
from kvstore.backups.backup.manifest import read
from kvstore.remote.rest import Rest
from kvstore.testing.local_cluster import ThreadedCluster
from tests.cli.conftest import Kvctl

ROOT = "root-token-of-the-test-cluster-0123456789"
LIMITS = [{"keyspace": "shop", "quota_bytes": 1, "rate_limit": 1, "suspended": True}]


def policy(ctl, body=None):
    request = urllib.request.Request(
        f"{ctl.endpoints}/v1/policy",
        data=body and json.dumps(body).encode(),
        headers={"Authorization": f"Bearer {ROOT}", "Content-Type": "application/json"},
        method="PUT" if body else "GET",
    )
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30) as response:
        return json.load(response)


@pytest.fixture
def source(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KVCTL_TOKEN", ROOT)
    with ThreadedCluster(1, root_tokens=(ROOT,)) as cluster:
        ctl = Kvctl(cluster.endpoints[0])
        ctl("keyspaces", "create", "shop")
        ctl("put", "k", "other")
        ctl("put", "k", "mine", "--keyspace", "shop")
        yield ctl


@pytest.mark.medium
def test_a_tenant_copies_its_keyspace_in_a_live_cluster(source, tmp_path, monkeypatch):
    source("keyspaces", "create", "copy")
    token = source.json("tokens", "create", "owner", "--grant", "shop:admin", "--grant", "copy:admin")["token"]
    with monkeypatch.context() as patch:
        patch.setenv("KVCTL_KEYSPACE", "shop")
        assert source.json("backup", "b")["records"] == 2, "the variable does not narrow a backup"
    assert source.json("--keyspace", "shop", "backup", "same", "--only", "shop")["records"] == 1
    source("restore", "b", "--as", "new", exit_code=2)
    source("restore", "b", "--only", "missing", exit_code=3)
    source("backup", "c", "--only", "missing", exit_code=3)
    restored = source.json("restore", "b", "--only", "shop", "--as", "new")
    assert (restored["records"], restored["credentials"]) == (1, 0)
    (tmp_path / "b" / "manifest.json").unlink()  # now it is an interrupted full backup

    paths, get_from = set(), Rest.get_from
    with monkeypatch.context() as tenant:
        tenant.setenv("KVCTL_TOKEN", token)
        tenant.setattr(
            Rest, "get_from", lambda self, url, path, kind: paths.add(path) or get_from(self, url, path, kind)
        )
        for path in ("b", "shop.tar"):
            taken = source.json("backup", path, "--only", "shop")
            assert (taken["records"], taken["credentials"]) == (1, 0)
        assert "not empty" in source("restore", "shop.tar", exit_code=1).stderr
        for _ in range(2):  # the second run resumes
            source("restore", "shop.tar", "--as", "copy")
        assert "create keyspace absent" in source("restore", "shop.tar", "--as", "absent", exit_code=1).stderr
        source("backup", "denied.tar", "--only", "default", exit_code=3)
    assert not list(tmp_path.glob("*.part"))
    assert {path.split("/")[2] for path in paths} == {"routes", "keyspaces", "kv"}
    assert len(list(tmp_path.glob("b/piece-*"))) == 1
    assert [path for path in tmp_path.rglob("*") if path.stat().st_mode & 0o077] == []
    for keyspace, value in {"default": "other", "copy": "mine", "new": "mine"}.items():
        assert source.json("get", "k", "--keyspace", keyspace)["value"] == value


@pytest.mark.slow
def test_a_full_backup_carries_credentials_and_limits(source, tmp_path):
    token = source.json("tokens", "create", "app", "--grant", "shop:read:k", "--expires", "1d")["token"]
    source("tokens", "rotate", "app", "--grace", "1h")
    source("tokens", "create", "operator", "--role", "monitor")
    policy(source, {"tenants": LIMITS})
    (tmp_path / "token").write_text(token)
    assert source("--token-file", "token", "backup", "c", "--only", "shop", exit_code=1).stderr.count("FORBIDDEN") == 1
    taken = source.json("backup", "b")
    assert (taken["credentials"], taken["tenant_limits"]) == (2, 1)

    with ThreadedCluster(1, root_tokens=(ROOT,)) as cluster:
        ctl = Kvctl(cluster.endpoints[0])
        ctl("keyspaces", "create", "first")  # so that shop gets another number
        ctl("tokens", "create", "operator", "--role", "admin")
        credentials = [policy(source)["credentials"][0], *policy(ctl)["credentials"]]
        assert ctl.json("restore", "b")["credentials_skipped"] == ["operator"]
        assert policy(ctl) == {"credentials": credentials, "tenants": LIMITS}
        policy(ctl, {"tenants": [{"keyspace": "shop"}]})
        assert ctl.json("get", "k", "--keyspace", "shop")["value"] == "mine"

    with ThreadedCluster(1) as cluster:
        ctl = Kvctl(cluster.endpoints[0])
        assert "--root-token-file" in ctl("restore", "b", exit_code=1).stderr
        assert len(ctl.json("keyspaces")) == 1
        ctl("restore", "b", "--no-credentials", "--no-limits")
        assert policy(ctl) == {}
        ctl("restore", "b", "--no-credentials")
        assert policy(ctl) == {"tenants": LIMITS}

    manifest = tmp_path / "b" / "manifest.json"
    assert token not in manifest.read_text()
    manifest.write_text(manifest.read_text().replace('"monitor"', '"admin"'))
    assert "checksum" in source("backup", "verify", "b", exit_code=1).stderr


def test_a_manifest_of_format_2_stays_readable():
    found = read(open_backup(Path(__file__).parent / "format2"))
    assert found.policy.tenants[0].quota_bytes == 1
    assert found.policy.credentials[0].grants[0].prefix_bytes == b"\xff"


@pytest.mark.parametrize(
    "command",
    [
        "--keyspace shop backup b",
        "backup b --keyspace default",
        "backup b --only other --keyspace shop",
        "backup verify b --keyspace shop",
        "--keyspace shop restore b",
        "--keyspace shop restore b --only shop --as copy",
        "backup b --s3-endpoint http://127.0.0.1:1",
        "backup verify b --s3-endpoint http://127.0.0.1:1",
        "restore b --s3-endpoint http://127.0.0.1:1",
    ],
)
def test_an_option_that_would_have_no_effect_is_refused(command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert " apply to " in Kvctl("http://127.0.0.1:1")(*command.split(), exit_code=2).stderr
    assert not list(tmp_path.iterdir())

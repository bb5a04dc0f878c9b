"""The etcd kind of keyspace: creation, its single shard, large values, and backup."""

import asyncio
import io
import json

import aiohttp
import pytest

from kvstore.base.errors import Conflict, TooLarge
from kvstore.base.limits import ETCD_REQUEST_BYTES_DEFAULT, GIB, MIB
from kvstore.base.policy_document import HISTORY_UNLIMITED, TenantEntry
from kvstore.server.meta.policy import Policy, Tenant
from kvstore.server.meta.policy_edits import new_tenant, set_limits
from kvstore.server.placement.reports import report_shard
from kvstore.testing.local_cluster import ThreadedCluster
from tests.cli.conftest import Kvctl

LARGEST = b"\x01" * ETCD_REQUEST_BYTES_DEFAULT  # JSON escapes every byte


@pytest.fixture(scope="module")
def cluster():
    with ThreadedCluster(3) as running:
        ctl = Kvctl(running.endpoints[0])
        ctl("settings", "set", "rebalance=false")
        ctl("keyspaces", "create", "shared", "--kind", "etcd")
        yield running


@pytest.fixture
def ctl(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Kvctl(cluster.endpoints[0])


def settings(ctl, name):
    (row,) = [one for one in ctl.json("keyspaces") if one["name"] == name]
    return row["kind"], row["long_keys"], row["history_seconds"], row["history_bytes"]


def test_nodes_race_to_create_one_keyspace(cluster, ctl):
    async def ensure(name):
        calls = [node.admin.keyspaces.ensure_etcd(name) for node in cluster.nodes.values()]
        return await asyncio.gather(*calls, return_exceptions=True)

    assert len(set(cluster._call(ensure("raced")))) == 1
    assert settings(ctl, "raced") == ("etcd", True, HISTORY_UNLIMITED, 2 * GIB)
    assert set(map(type, cluster._call(ensure("default")))) == {Conflict}
    assert "fixed at creation" in ctl("keyspaces", "create", "raced", "--kind", "standard", exit_code=None).stderr
    assert "cannot turn off" in ctl("keyspaces", "set", "raced", "--history", "0", exit_code=None).stderr
    assert "history: 1h" in ctl("keyspaces", "set", "raced", "--history", "1h").stdout
    assert "history: unlimited" in ctl("keyspaces", "set", "raced", "--history", "unlimited").stdout


def test_the_shard_keeps_its_kind_under_an_outdated_policy(cluster, ctl, monkeypatch):
    for node in cluster.nodes.values():
        monkeypatch.setattr(node.admin.policy.cache, "listeners", [])  # shard leaders learn no new settings
    ctl("keyspaces", "create", "early", "--kind", "etcd")
    with cluster.sync_client(keyspace="early") as kv:
        assert [kv.put(key, "v") for key in ("a", "z" * 4_096)] == [2, 3]
        (route,) = kv.routes()
    for where in ((), ("--at", "m")):
        assert "cannot be split" in ctl("shards", "split", str(route.id), *where, exit_code=None).stderr

    async def report(name):
        return report_shard(cluster.nodes[name].multiraft.core.replicas[route.id])

    assert not cluster._call(report(cluster.leader(route.id))).splittable


@pytest.mark.parametrize(("keyspace", "limit"), [("shared", ETCD_REQUEST_BYTES_DEFAULT), ("default", MIB)])
async def test_value_limit(cluster, keyspace, limit):
    async with aiohttp.ClientSession() as http, cluster.client(keyspace=keyspace, timeout=30) as kv:
        for size, status in ((limit, 200), (limit + 1, 413)):
            puts = [{"op": "put", "key": "k", "value": "x" * size}]
            requests = [
                ("PUT", f"kv/{keyspace}/k", "x" * size),
                ("POST", f"batch/{keyspace}", json.dumps({"operations": puts})),
                ("POST", f"txn/{keyspace}", json.dumps({"then": puts})),
            ]
            for endpoint, (method, path, body) in zip(cluster.endpoints, requests, strict=True):
                options = {"data": io.BytesIO(body.encode()), "expect100": True}
                async with http.request(method, f"{endpoint}/v1/{path}", **options) as response:
                    assert response.status == status, await response.text()
        for _ in range(2):  # before and after the client knows the kind
            with pytest.raises(TooLarge, match=str(limit)):
                await kv.put("k", b"x" * (limit + 1))
            await kv.put("k", LARGEST[:limit])
        assert await kv.get("k") == LARGEST[:limit]


@pytest.mark.slow
def test_backup_and_export_keep_the_largest_value(cluster, ctl):
    ctl("keyspaces", "create", "source", "--kind", "etcd", "--history", "10m")  # the other kind's default
    with cluster.sync_client(keyspace="source") as kv:
        kv.put("large", LARGEST)
    ctl("backup", "b", "--only", "source")
    assert "is a standard one" in ctl("restore", "b", "--as", "default", exit_code=1).stderr
    assert ctl.json("restore", "b", "--as", "copy")["revisions"]["copy"] < 10**14
    assert settings(ctl, "copy") == ("etcd", True, 600, 2 * GIB)
    ctl("import", "-", "--keyspace", "shared", stdin=ctl("export", "-", "--keyspace", "copy").stdout_bytes)
    with cluster.sync_client(keyspace="shared") as kv:
        assert kv.get("large") == LARGEST


def test_a_policy_import_never_changes_the_kind():
    policy = Policy(tenants={2: new_tenant("a", {"kind": "etcd"}), 3: Tenant(long_keys=True)})
    imported = set_limits(policy, [TenantEntry("a", quota_bytes=5, history_seconds=0)], {"a": 2})
    assert imported.tenants[2] == new_tenant("a", {"kind": "etcd", "quota_bytes": 5})
    with pytest.raises(Conflict):
        set_limits(policy, [TenantEntry("b", long_keys=True, kind="etcd")], {"b": 3})

"""On a single node, a write through any API heals a damaged key, and the operator's commands follow."""

import json
import urllib.error

import pytest

from kvstore.client import Compacted, OnlyCopyDamaged
from kvstore.server.api.etcd.rpc import Status
from kvstore.testing.polling import eventually
from tests.cli.conftest import Kvctl
from tests.damage.disks import SETTINGS, flip, flush, marker, rest, shard_of
from tests.server.api.etcd.clients import GrpcClient, Refused
from tests.server.api.etcd.servers import EtcdCluster

pytestmark = pytest.mark.slow

SHARD = 2


@pytest.fixture
def alone():
    with EtcdCluster(1, **SETTINGS) as running:
        yield running


def damage(alone, shard, *values):
    flush(alone, shard)
    alone.stop("n1")
    for value in values:
        flip(alone.folder / "n1", value)
    alone.start("n1")
    alone.wait_ready()


def findings(alone):
    return json.loads(rest(alone, "n1", "GET", "status"))["disk"]["findings"]


def test_doctor_names_the_keys_and_writing_them_restores_status_and_backups(alone, tmp_path):
    kvctl, values = Kvctl(alone.endpoints[0]), {"counter": marker(), "large": marker(), "rest": marker()}
    with alone.sync_client(timeout=60) as kv:
        kv.put_many(values | {"large": bytes(10_000) + values["large"], "other": "intact"})  # shared with the history
    damage(alone, SHARD, *values.values())
    with alone.sync_client(timeout=60) as kv:
        for refused in (lambda: kv.incr("counter"), lambda: kv.set_ttl("counter", 60)):
            with pytest.raises(OnlyCopyDamaged):
                refused()
        with pytest.raises(urllib.error.HTTPError) as refusal:
            rest(alone, "n1", "PUT", "kv/default/rest", b"new", If_Match='"1"')
        with refusal.value as response:
            assert json.load(response)["reason"] == "only_copy_damaged"
        eventually(lambda: any("key 'rest'" in one["detail"] for one in findings(alone)))
        report = kvctl("doctor", "-o", "json", exit_code=1).stdout
        assert all(f"key '{key}'" in report for key in values)
        with kv.watch(b"other") as watch:
            kv.put("counter", "1")
            with pytest.raises(Compacted):
                next(watch)
        kv.delete_range("l", "m")
        rest(alone, "n1", "PUT", "kv/default/rest", b"new")
        assert [kv.get(key) for key in (*values, "other")] == [b"1", None, b"new", b"intact"]
    kvctl("backup", str(tmp_path / "backup"))
    eventually(lambda: [one["repair"] for one in findings(alone)] == ["cleared"])
    kvctl("status")
    report = json.loads(kvctl("doctor", "-o", "json", exit_code=1).stdout)
    assert [one["check"] for one in report if one["level"] in ("bad", "warning")] == ["damage_repaired"], report


def test_etcd_writes_heal_unless_they_need_the_old_record(alone):
    values = {key: marker() for key in (b"put", b"deleted", b"leased")}
    with GrpcClient(alone.etcd_address("n1")) as client:
        lease = client.call("LeaseGrant", TTL=600).ID
        for key, value in values.items():
            client.call("Put", key=key, value=value, lease=lease if key == b"leased" else 0)
    damage(alone, shard_of(alone, "etcd"), *values.values())
    with GrpcClient(alone.etcd_address("n1")) as client:
        for method, option in (("Put", "prev_kv"), ("Put", "ignore_value"), ("DeleteRange", "prev_kv")):
            with pytest.raises(Refused) as refused:
                client.call(method, key=b"put", **{option: True})
            assert refused.value.code == Status.DATA_LOSS
        revision = client.call("Put", key=b"put", value=b"new").header.revision
        with pytest.raises(Refused, match="compacted"):
            client.call("Range", key=b"put", revision=revision - 1)
        assert client.call("DeleteRange", key=b"d", range_end=b"e").deleted == 1
        client.call("LeaseRevoke", ID=lease)
        (found,) = client.call("Range", key=b"a", range_end=b"z").kvs
        assert (found.key, found.value, found.create_revision, found.version) == (b"put", b"new", revision, 1)
    eventually(lambda: [one["repair"] for one in findings(alone)] == ["cleared"])

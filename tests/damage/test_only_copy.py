"""A shard that has no other replica names its damage to the callers that meet it, and serves the others."""

import asyncio
import contextlib
import json
import re
import urllib.error
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.base.errors import KVError
from kvstore.client import OnlyCopyDamaged
from kvstore.server.api.etcd.rpc import Status
from kvstore.storage.keys import DATA
from kvstore.storage.planes import KEY_LEASES, LEASE_TIMERS, LEASES, TIMERS
from kvstore.testing import LocalCluster
from kvstore.testing.polling import until
from tests.cli.conftest import Kvctl
from tests.damage.disks import SETTINGS, flip, flush, is_flushed, marker, rest, shard_of
from tests.server.api.etcd.clients import GrpcClient, Refused
from tests.server.api.etcd.servers import EtcdCluster

pytestmark = pytest.mark.slow

SHARD = 2


def damage_first_record(node, plane):
    """Flip a bit in the checksum of the plane's first record in the default keyspace."""
    store = node.multiraft.environment.state_store
    with store._begin() as txn:
        key, raw = next(txn.pairs(DATA + plane + b"\0\0\0\1", DATA + plane + b"\0\0\0\2"))
    with store.file.path.open("r+b") as file:
        places = [found.end() - 1 for found in re.finditer(re.escape(key) + b".?" + re.escape(raw), file.read(), re.S)]
        assert places
        for place in places:
            file.seek(place)
            file.write(bytes([raw[-1] ^ 1]))


@pytest.mark.parametrize("plane", [b"", TIMERS, LEASES, LEASE_TIMERS, KEY_LEASES], ids=bytes.hex)
async def test_other_keys_are_served_through_renewals_expiry_and_a_restart(plane):
    async with LocalCluster(nodes=1, **SETTINGS) as cluster, cluster.client(timeout=30) as kv:
        await kv.put("other", "value")
        lease = await kv.grant_lease(600)
        await kv.put("a-leased", "value", lease=lease)
        await kv.put("timed", "value", ttl=600)
        await until(lambda: is_flushed(cluster, SHARD))
        await cluster.stop("n1")
        await cluster.start("n1")  # with empty caches
        node = cluster.nodes["n1"]
        damage_first_record(node, plane)
        node.multiraft.repairs.on_damage()
        await until(lambda: node.multiraft.environment.disk_health.findings)
        for restart in (False, True):
            if restart:
                await cluster.stop("n1")
                await cluster.start("n1")
            for request in (kv.renew_lease, kv.revoke_lease) if restart else (kv.renew_lease,):
                with contextlib.suppress(KVError):
                    await request(lease, timeout=1)
            await kv.put("short", "value", ttl=0.1)
            replica = cluster.nodes["n1"].multiraft.core.replicas[SHARD]
            if not restart:
                for countdown in (replica.countdown, replica.lease_clock.countdown):  # make every timer due
                    countdown.queue.put_back(countdown.queue.take(2**62, 100), 0)
                replica.environment.work.upkeep_wanted[SHARD] = None

            async def has_expired():
                return await kv.get("short") is None

            await until(has_expired)
            await asyncio.sleep(1)
            assert not replica.failed
            assert await kv.get("other") == b"value"


async def test_calls_that_share_a_frame_with_a_damaged_key_are_served():
    async with LocalCluster(nodes=1, **SETTINGS) as cluster, cluster.client(timeout=600) as kv:
        values = {b"%02d" % number: marker() for number in range(40)}
        await kv.put_many(values)
        await until(lambda: is_flushed(cluster, SHARD))
        flip(cluster.nodes["n1"].config.data, values[b"07"])
        for call in (kv.get, kv.get_record, lambda key: kv.cas(key, b"new", expected=values[key])):
            results = await asyncio.gather(*map(call, values), return_exceptions=True)
            errors = {key: type(one) for key, one in zip(values, results, strict=True) if isinstance(one, Exception)}
            assert errors == {b"07": OnlyCopyDamaged}


@pytest.fixture
def alone():
    with EtcdCluster(1, **SETTINGS) as running:
        yield running


def test_rest_and_a_watch_name_the_damage(alone):
    with alone.sync_client(timeout=600) as kv:
        with kv.watch(b"key") as watch:
            token = watch.token
        kv.put(b"key", value := marker())
        flush(alone, SHARD)
    alone.stop("n1")  # forgets the recent changes
    alone.start("n1")
    alone.wait_ready()
    flip(alone.folder / "n1", value)
    with pytest.raises(urllib.error.HTTPError) as refused:
        rest(alone, "n1", "GET", "kv/default/key?timeout_ms=60000")
    with refused.value as response:
        assert (response.status, json.load(response)["reason"]) == (503, "only_copy_damaged")
    with alone.sync_client(timeout=600) as kv, pytest.raises(OnlyCopyDamaged), kv.watch(b"key", resume=token) as watch:
        next(watch)


def test_a_backup_fails_at_once_and_names_the_damage(alone, tmp_path):
    with alone.sync_client(timeout=600) as kv:
        kv.put(b"key", value := marker())
        flush(alone, SHARD)
    flip(alone.folder / "n1", value)
    result = Kvctl(alone.endpoints[0])("backup", str(tmp_path / "backup"), "-o", "json", exit_code=1)
    assert json.loads(result.stderr)["reason"] == "only_copy_damaged"


def test_etcd_callers_get_data_loss_only_for_the_damaged_key(alone):
    values = {b"%02d" % number: marker() for number in range(40)}
    with GrpcClient(alone.etcd_address("n1")) as client:
        first, *_ = [client.call("Put", key=key, value=value).header.revision for key, value in values.items()]
    flush(alone, shard_of(alone, "etcd"))
    alone.stop("n1")
    alone.start("n1")
    alone.wait_ready()
    flip(alone.folder / "n1", values[b"07"])
    with GrpcClient(alone.etcd_address("n1")) as client, ThreadPoolExecutor(8) as pool:

        def get(key):
            try:
                return client.call("Range", key=key).kvs[0].value
            except Refused as error:
                return error.code

        assert dict(zip(values, pool.map(get, values), strict=True)) == values | {b"07": Status.DATA_LOSS}
        with client.stream("Watch") as watch:
            watch.send(create_request={"key": b"07", "start_revision": first})
            assert watch.receive().created
            ended = watch.receive()
            assert ended.canceled
            assert "DataLoss" in ended.cancel_reason

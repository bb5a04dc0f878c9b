"""Known damage to a timer or a lease does not stop a shard that has no other replica."""

import asyncio
import contextlib
import re

import pytest

from kvstore.base.errors import KVError
from kvstore.storage.keys import DATA
from kvstore.storage.planes import KEY_LEASES, LEASE_TIMERS, LEASES, TIMERS
from kvstore.testing import LocalCluster
from kvstore.testing.polling import until
from tests.damage.disks import SETTINGS, is_flushed

pytestmark = pytest.mark.slow

SHARD = 2


def damage_first_record(node, plane):
    """Flip a bit in the checksum of the plane's first record in the default keyspace."""
    store = node.host.environment.state_store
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
        node.host.repairs.on_damage()
        await until(lambda: node.host.environment.disk_health.findings)
        for restart in (False, True):
            if restart:
                await cluster.stop("n1")
                await cluster.start("n1")
            for request in (kv.renew_lease, kv.revoke_lease) if restart else (kv.renew_lease,):
                with contextlib.suppress(KVError):
                    await request(lease, timeout=1)
            await kv.put("short", "value", ttl=0.1)
            replica = cluster.nodes["n1"].host.core.replicas[SHARD]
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

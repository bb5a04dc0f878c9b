"""Replicas of 0.5 apply key by key what this release applies in bulk, and get no PutAll until they are upgraded."""

import asyncio
import random
from functools import partial

import pytest

from kvstore import __version__
from kvstore.client import Put
from kvstore.testing.polling import until
from kvstore.testing.process_cluster import ProcessCluster
from tests.etcd.clients import GrpcClient
from tests.upgrade.clusters import kvctl, led_by, replace_program, risen
from tests.upgrade.programs import RELEASE_0_5, program_of

KEYS = [b"k%03d" % number for number in range(400)]


def commit_puts(address, keys):
    with GrpcClient(address) as client:
        response = client.call("Txn", success=[{"request_put": {"key": key, "value": key}} for key in keys])
        found = client.call("Range", key=b"k", range_end=b"l", min_mod_revision=response.header.revision)
    assert len(response.responses) == len(keys)
    assert [one.value for one in found.kvs] == sorted(keys)


async def write_in_bulk(cluster, rng):
    async with cluster.client() as kv:
        for _ in range(10):
            await kv.put(rng.choice(KEYS), b"timed", ttl=600)
            await kv.put_many([(key, rng.randbytes(9)) for key in rng.choices(KEYS, k=50)])
            await kv.batch([Put(0, key, rng.randbytes(9)) for key in rng.choices(KEYS, k=50)])
            await kv.delete_range(*sorted(rng.sample(KEYS, 2)))
            await asyncio.to_thread(commit_puts, cluster.etcd_address("n1"), rng.sample(KEYS, 50))


@pytest.mark.slow
async def test_replicas_of_both_releases_stay_equal(tmp_path):
    cluster, rng = ProcessCluster(tmp_path, 3, etcd=["etcd"]), random.Random(0)
    for node in cluster.nodes.values():
        node.surroundings = program_of(RELEASE_0_5)
    async with cluster:
        await until(lambda: risen(cluster, "0.5.0"))
        await cluster.keep_leaders()
        for upgraded, version in (["n1"], "0.5.0"), (["n2", "n3"], __version__):
            for name in upgraded:
                await replace_program(cluster, name, {})
            await until(partial(risen, cluster, version))
            for shard in await cluster.ask("n1", "GET", "/v1/shards"):
                await led_by(cluster, "n1", shard["id"])
            await write_in_bulk(cluster, rng)
            checked = await kvctl(cluster, "check")
            assert checked.returncode == 0, checked.stdout + checked.stderr

"""A cluster of the previous release is upgraded node by node, and its applications see no failed call."""

import asyncio
import json
import random
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest

from kvstore import __version__
from kvstore.testing.polling import until
from kvstore.testing.secure import secure_flags
from tests.crash.checked_load import Load
from tests.crash.leaders import wait_replicated
from tests.server.api.etcd.clients import GrpcClient
from tests.upgrade import contents, workload
from tests.upgrade.clusters import (
    check_protected,
    kvctl,
    led_by,
    refused_start,
    released_cluster,
    replace_program,
    risen,
    settled,
)
from tests.upgrade.libraries import former_python
from tests.upgrade.programs import PREVIOUS, VERSIONS, environment_of

pytestmark = pytest.mark.slow

ETCD_SHARD = 3
SPLITS = ("bank/m", "data/0300", "shop/bank/m", "zoo")  # a grant for shop/ covers one, and shares two shards


@asynccontextmanager
async def application(cluster, prefix="", **credentials):
    """Runs workload.py on the previous release, and lets it check its results on exit."""
    options = {"endpoints": cluster.endpoints, **cluster.credentials, **credentials}
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        former_python(),
        workload.__file__,
        prefix,
        json.dumps(options),
        env=environment_of(PREVIOUS),
        stdin=pipe,
        stdout=pipe,
    )
    try:
        assert await process.stdout.readline() == f"{VERSIONS[PREVIOUS]}\n".encode()
        yield
        process.stdin.close()
        rounds, _ = await asyncio.wait_for(process.communicate(), 90)
        assert process.returncode == 0
        assert int(rounds) > 1
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


async def is_replicated_everywhere(cluster, shard):
    replicas = [await cluster.replica(name, shard) for name in cluster.nodes]
    return all(one and one["role"] in ("leader", "follower") for one in replicas)


async def lead_all(cluster, name):
    for shard in await cluster.ask(name, "GET", "/v1/shards"):
        await led_by(cluster, name, shard["id"])


@pytest.mark.timeout(400)
@pytest.mark.parametrize("secured", [False, True], ids=["open", "secured"])
async def test_three_nodes_roll_under_load_with_a_rollback(tmp_path, secured):
    cluster, old = released_cluster(tmp_path, 3, PREVIOUS, flags=secure_flags(tmp_path / "pki") if secured else [])
    async with cluster, cluster.client(timeout=60) as kv:
        await settled(cluster, PREVIOUS)
        await cluster.keep_leaders()
        for key in SPLITS:
            await kvctl(cluster, old, "shards", "split", "--at", key)
        async with AsyncExitStack() as running:
            await running.enter_async_context(application(cluster))
            if secured:
                created = await kvctl(cluster, old, "tokens", "create", "shop", "--grant=default:write:shop/", "-ojson")
                token = json.loads(created)["token"]
                await running.enter_async_context(application(cluster, "shop/", token_file=None, token=token))
            load = await running.enter_async_context(Load(kv, pause=0.2))
            await contents.change(kv, 0)

            await replace_program(cluster, "n1", {})
            await lead_all(cluster, "n1")  # the old nodes apply what a new one proposes
            await contents.change(kv, 1)
            await replace_program(cluster, "n2", {}, kill=True)
            await replace_program(cluster, "n1", old, kill=True)  # possible until the last node is upgraded
            await lead_all(cluster, "n1")  # and the reverse
            await contents.change(kv, 2)
            await kvctl(cluster, old, "check")  # fails unless all replicas have the same hash
            await replace_program(cluster, "n1", {})
            assert await risen(cluster, VERSIONS[PREVIOUS])

            await replace_program(cluster, "n3", {})
            await until(lambda: risen(cluster))
            await lead_all(cluster, "n3")  # the old clients must follow routes under the new features
            await contents.change(kv, 3)
            await load.stop()
            await load.check()
        assert not load.outcomes.errors, load.outcomes.errors[:3]
        await check_protected(cluster)
        await kvctl(cluster, {}, "check")
        assert await contents.stored_keys(kv) == contents.keys_after(3)


async def test_a_new_node_joins_and_the_previous_release_is_refused_once_the_version_has_risen(tmp_path):
    cluster, old = released_cluster(tmp_path, 2, PREVIOUS)
    async with cluster, cluster.client(timeout=60) as kv:
        await settled(cluster, PREVIOUS)
        await contents.change(kv, 0)
        await cluster.joining("n3").start()
        await cluster.wait_ready("n3")
        await wait_replicated(cluster, "n1", "n2", "n3")
        for name in ("n1", "n2"):
            await replace_program(cluster, name, {})
        await until(lambda: risen(cluster))

        await cluster["n2"].stop()
        assert f"{__version__} or later" in await refused_start(cluster["n2"], old)
        await replace_program(cluster, "n2", {}, kill=True)  # the refused downgrade has done no harm
        await kvctl(cluster, {}, "check")
        assert f"{__version__} or later" in await refused_start(cluster.joining("n4"), old)
        assert await contents.stored_keys(kv) == contents.keys_after(0)


async def test_an_upgraded_node_requires_what_its_peers_of_the_previous_release_require(tmp_path):
    for name in ("secret", "root"):
        (tmp_path / name).write_text(f"the-{name}-0123456789")
    cluster, old = released_cluster(tmp_path, 2, PREVIOUS, flags=["--cluster-secret-file", str(tmp_path / "secret")])
    async with cluster:
        first, second = cluster["n1"], cluster["n2"]
        await first.stop()
        first._flags += ["--secret-mode", "send"]
        assert "requires the cluster secret" in await refused_start(first, {})

        first._flags[-2:] = ["--root-token-file", str(tmp_path / "root")]  # too early: the rollout has not begun
        await first.start()
        await cluster.wait_ready("n1")
        del first._flags[-2:]
        await replace_program(cluster, "n1", {})
        assert second.surroundings == old and second.running


def commit_puts(address, keys):
    with GrpcClient(address) as client:
        response = client.call("Txn", success=[{"request_put": {"key": key, "value": key}} for key in keys])
        found = client.call("Range", key=b"k", range_end=b"l", min_mod_revision=response.header.revision)
    assert [one.value for one in found.kvs] == sorted(keys)


async def test_replicas_of_both_releases_stay_equal_under_bulk_writes(tmp_path):
    cluster, _ = released_cluster(tmp_path, 3, PREVIOUS, etcd=["etcd"])
    keys, rng = [b"k%03d" % number for number in range(400)], random.Random(0)
    async with cluster, cluster.client(timeout=60) as kv:
        await settled(cluster, PREVIOUS)
        await cluster.keep_leaders()
        await until(lambda: is_replicated_everywhere(cluster, ETCD_SHARD))  # the nodes create it after their start
        await replace_program(cluster, "n1", {})
        for leader in ("n1", "n2"):
            await lead_all(cluster, leader)
            for _ in range(5):
                await kv.put(rng.choice(keys), b"timed", ttl=600)
                await kv.put_many([(key, rng.randbytes(9)) for key in rng.choices(keys, k=50)])
                await kv.delete_range(*sorted(rng.sample(keys, 2)))
                await asyncio.to_thread(commit_puts, cluster.etcd_address(leader), rng.sample(keys, 50))
            await kvctl(cluster, {}, "check")

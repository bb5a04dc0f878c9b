"""A caller that needs no revisions gets its response before the other shards have applied the commit."""

import asyncio

import aiohttp
import pytest

from kvstore.client import Put, SyncClient
from kvstore.operations.two_phase import Resolve
from kvstore.server.service.commit import resolver
from kvstore.testing import LocalCluster
from tests.server.service.commit.world import Hold, Steps

DOCUMENT = {"then": [{"op": "put", "key": key, "value": "new"} for key in "az"], "results": False}


def write(txn):
    for key in "az":
        txn.put(key, "new")


async def by_txn(cluster, kv):
    assert (await kv.txn([], [Put(0, key, b"new") for key in (b"a", b"z")], results=False)).results == []


async def by_transact(cluster, kv):
    await kv.transact(write, wait_applied=False)


async def by_blocking_transact(cluster, kv):
    def commit():
        with SyncClient(cluster.endpoints) as blocking:
            blocking.transact(write, wait_applied=False)

    await asyncio.to_thread(commit)


async def by_rest(cluster, kv):
    url = f"http://{cluster.address('n1')}/v1/txn/default"
    async with aiohttp.ClientSession() as http, http.post(url, json=DOCUMENT) as response:
        assert await response.json() == {"succeeded": True, "failed": None, "results": []}


async def split(cluster, kv):
    (route,) = await kv.routes()
    await cluster.nodes["n1"].admin.split(route.id, b"m")


@pytest.mark.parametrize("commit", [by_txn, by_transact, by_blocking_transact, by_rest])
async def test_the_response_comes_before_the_last_step_and_a_read_waits_for_that(commit, monkeypatch):
    monkeypatch.setattr(resolver, "ABANDONED_SECONDS", 600)
    steps = Steps(monkeypatch)
    async with LocalCluster(1) as cluster, cluster.client(timeout=60) as kv:
        await commit(cluster, kv)  # within one shard
        await kv.put("z", "old")
        await split(cluster, kv)
        steps.hold = Hold("before", Resolve)
        await commit(cluster, kv)
        await steps.hold.reached.wait()
        read = asyncio.ensure_future(kv.get("z"))
        assert not (await asyncio.wait([read], timeout=0.1))[0]
        steps.hold.released.set()
        assert await read == b"new"


async def test_transact_waits_for_every_shard_by_default(monkeypatch):
    monkeypatch.setattr(resolver, "ABANDONED_SECONDS", 600)
    steps = Steps(monkeypatch)
    async with LocalCluster(1) as cluster, cluster.client(timeout=60) as kv:
        await split(cluster, kv)
        steps.hold = Hold("before", Resolve)
        commit = asyncio.ensure_future(kv.transact(write))
        await steps.hold.reached.wait()
        assert not (await asyncio.wait([commit], timeout=0.1))[0]
        steps.hold.released.set()
        await commit

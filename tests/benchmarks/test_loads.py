"""The load generators count only correct results."""

import argparse
import asyncio
import contextlib
import itertools
import re

import pytest

from benchmarks import clusters, etcd
from benchmarks.grpc_client import GrpcError, connect
from benchmarks.load import closed_loop, key_of, native_call, scattered_keys
from benchmarks.run import Run
from benchmarks.subjects.transactions import handovers
from benchmarks.subjects.watches import Arrivals
from kvstore.server.api.etcd import messages as pb
from kvstore.testing import LocalCluster
from kvstore.testing.polling import until


async def test_loads_on_a_real_node():
    async with LocalCluster(1, etcd_listen=("127.0.0.1:0",)) as cluster, cluster.client() as kv:
        with pytest.raises(ExceptionGroup) as raised:
            await closed_loop([native_call(kv, "get", scattered_keys(10))], 0.01)
        assert raised.group_contains(RuntimeError, match="wrong value")
        address = await etcd.leader_of([cluster.etcd_address()])
        await etcd.fill(address, 250)
        for workload in "get", "put":
            assert (await etcd.sample([address], [], workload, 2, 250, 0.01)).rate > 0
        async with connect(address) as connection:
            request = pb.RangeRequest(key=key_of(0), range_end=key_of(999)).SerializeToString()
            assert len(pb.RangeResponse.FromString(await connection.call(etcd.RANGE, request)).kvs) == 250
            with pytest.raises(GrpcError, match="Put failed"):
                await etcd.put(connection, b"")
            with pytest.raises(GrpcError, match="wrong value"):
                await etcd.get(connection, b"missing")


@pytest.mark.slow
async def test_a_round_of_writes_contains_a_flush_and_leaves_none(tmp_path):
    run = Run(argparse.Namespace(scale="smoke"), tmp_path, None)
    async with clusters.kvstore(run, 1, flags=["--flush-interval-ms=600000"]) as cluster, cluster.client() as kv:

        async def flushes():
            metrics = await cluster.ask("n1", "GET", "/metrics")
            return float(re.search(rb"^kvstore_state_flush_seconds_count (.*)", metrics, re.MULTILINE)[1])

        async def flushed():
            return await flushes() > before

        async def writes():
            await until(flushed)
            during = await flushes()
            await kv.put("key", "late")
            return during

        await kv.put("key", "early")
        before = await flushes()
        assert await clusters.with_flush(cluster, 0, writes()) < await flushes()


def test_scattered_keys_visit_every_key():
    assert sorted(itertools.islice(scattered_keys(1_000), 1_000)) == [key_of(number) for number in range(1_000)]


async def test_a_surplus_event_fails_the_sample():
    arrivals = Arrivals()
    asyncio.get_running_loop().call_soon(arrivals.add, 3)
    with pytest.raises(RuntimeError, match="expected 2 events, received 3"):
        await arrivals.wait(2)


async def test_two_lock_holders_fail_the_sample():
    with pytest.raises(ExceptionGroup) as raised:
        await handovers([lambda: contextlib.nullcontext() for _ in range(2)], 60)
    assert raised.group_contains(RuntimeError, match="held the lock together")

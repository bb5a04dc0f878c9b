"""The load generators count only correct results."""

import asyncio
import contextlib
import itertools

import pytest

from benchmarks import etcd
from benchmarks.grpc_client import GrpcError, connect
from benchmarks.load import closed_loop, key_of, native_call, scattered_keys
from benchmarks.subjects.transactions import handovers
from benchmarks.subjects.watches import Arrivals
from kvstore.api.etcd import messages as pb
from kvstore.testing import LocalCluster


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

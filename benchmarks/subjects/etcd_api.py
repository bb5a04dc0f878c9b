"""The same gRPC requests to the leader of an etcd keyspace and to etcd's leader.

Invariant: a round counts only if its responses are right, and each Txn raised the revision.
"""

import random
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from benchmarks import clusters, etcd, h2load
from benchmarks.grpc_client import GrpcError, connect
from benchmarks.load import Sample, key_of
from benchmarks.report import BESIDE_ETCD, Table
from benchmarks.run import Run
from kvstore.server.api.etcd import messages as pb
from kvstore.testing.process_cluster import ProcessCluster

KEY, VALUE = b"object", random.Random(2).randbytes(2_500)
PAGE_KEYS, LISTED_VALUE = 500, VALUE[:1_000]
CALLERS = {"1 caller": (1, 1), "64 connections": (64, 1), "4 connections of 64 streams": (4, 64)}
GET = pb.RangeRequest(key=KEY).SerializeToString()
UPDATE = pb.TxnRequest(  # Kubernetes's, with a comparison that keeps succeeding, because h2load repeats one request
    compare=[{"key": KEY, "target": "MOD", "result": "GREATER", "mod_revision": 0}],
    success=[{"request_put": {"key": KEY, "value": VALUE}}],
    failure=[{"request_range": {"key": KEY}}],
).SerializeToString()


async def measure(run: Run) -> list[Table]:
    table, lists = Table.of_loads("kvstore", "etcd"), Table(BESIDE_ETCD)
    keys = run.size(50_000, 1_000)
    reading, writing = run.seconds(writes=False), run.seconds(writes=True)
    # Reads come first, because writes leave background work behind.
    loads = {f"First page of {PAGE_KEYS} from {keys:,} keys": partial(first_pages, keys=keys, seconds=reading)}
    loads |= {f"Get, {name}": partial(gets, shape=shape, seconds=reading) for name, shape in CALLERS.items()}
    loads |= {f"Txn, {name}": partial(updates, shape=shape, seconds=writing) for name, shape in CALLERS.items()}
    async with clusters.both_stores(run, etcd=["etcd"]) as (cluster, other):
        stores = {"kvstore": ([cluster.etcd_address(name) for name in cluster.nodes], clusters.pids(cluster))}
        if other:
            stores["etcd"] = other.addresses, other.pids
        for addresses, _ in stores.values():
            await fill(addresses, keys)
        await clusters.flush(cluster)
        times = await run.alternate({name: partial(_list, store[0], keys) for name, store in stores.items()})
        lists.add_beside_etcd(f"List {keys:,} keys in pages of {PAGE_KEYS}, s", times)
        for label, load in loads.items():
            sides = {name: partial(load, *store) for name, store in stores.items()}
            if load.func is updates:
                sides["kvstore"] = partial(_with_flush, cluster, writing, sides["kvstore"])
            table.add_load(label, *(await run.alternate(sides)).values())
    return [table, lists]


async def _with_flush(cluster: ProcessCluster, seconds: float, load: Callable[[], Awaitable[Sample]]) -> Sample:
    return await clusters.with_flush(cluster, seconds, load())


async def fill(addresses: Sequence[str], keys: int) -> None:
    leader = await etcd.leader_of(addresses)
    await etcd.fill(leader, keys, LISTED_VALUE)
    async with connect(leader) as connection:
        await etcd.put(connection, KEY, VALUE)


async def gets(addresses: Sequence[str], pids: Sequence[int], shape: tuple[int, int], seconds: float) -> Sample:
    load = h2load.Load(etcd.RANGE, GET, *shape)
    result = await h2load.measure(await etcd.leader_of(addresses), load, seconds, pids)
    if [record.value for record in pb.RangeResponse.FromString(result.after).kvs] != [VALUE]:
        raise GrpcError("a get returned the wrong value")
    return result.sample


async def updates(addresses: Sequence[str], pids: Sequence[int], shape: tuple[int, int], seconds: float) -> Sample:
    load = h2load.Load(etcd.TXN, UPDATE, *shape)
    result = await h2load.measure(await etcd.leader_of(addresses), load, seconds, pids)
    first, last = (pb.TxnResponse.FromString(response).header.revision for response in (result.before, result.after))
    if (written := last - first - 1) < result.answered:
        raise GrpcError(f"{result.answered} transactions were answered, but only {max(written, 0)} wrote")
    return result.sample


async def first_pages(addresses: Sequence[str], pids: Sequence[int], keys: int, seconds: float) -> Sample:
    request = pb.RangeRequest(key=key_of(0), range_end=key_of(keys), limit=PAGE_KEYS)
    load = h2load.Load(etcd.RANGE, request.SerializeToString())
    result = await h2load.measure(await etcd.leader_of(addresses), load, seconds, pids)
    _check_page(pb.RangeResponse.FromString(result.after), 0, keys)
    return result.sample


def _check_page(page: pb.RangeResponse, first: int, keys: int) -> None:
    left = keys - first
    if (page.count, len(page.kvs)) != (left, min(left, PAGE_KEYS)) or page.kvs[0].key != key_of(first):
        raise GrpcError(f"the page at key {first} is wrong")


async def _list(addresses: list[str], keys: int) -> float:
    """Page as Kubernetes does. A write after the first page makes the others read a past revision."""
    request = pb.RangeRequest(key=key_of(0), range_end=key_of(keys), limit=PAGE_KEYS)
    async with connect(await etcd.leader_of(addresses)) as connection:
        began = time.perf_counter()
        for first in range(0, keys, PAGE_KEYS):
            page = pb.RangeResponse.FromString(await connection.call(etcd.RANGE, request.SerializeToString()))
            _check_page(page, first, keys)
            request.key = page.kvs[-1].key + b"\0"
            if not first:
                request.revision = page.header.revision
                await etcd.put(connection, b"other")
        return time.perf_counter() - began

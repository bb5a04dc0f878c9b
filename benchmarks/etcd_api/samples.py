"""The measurements. Both stores get the same requests from the same generators.

Invariant: a sample fails unless its calls succeeded. h2load sees only the HTTP status, which is 200 for gRPC errors.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass
from pathlib import Path

from benchmarks.compare import native
from benchmarks.compare.daemon import usage_of
from benchmarks.compare.etcd import COMMIT_SECONDS, COMMITS, LEASE_SECONDS
from benchmarks.compare.etcd_wire import PUT, RANGE, TXN, grpc_message
from benchmarks.compare.wire import WireError, connections_for
from benchmarks.compare.workloads import VALUES, key_of, values
from benchmarks.etcd_api.unary import PREFIX_BYTES, UnaryClient, connect
from benchmarks.parts import Rounds
from kvstore.api.etcd import messages as pb
from kvstore.api.etcd.rpc import Message

OUTSTANDING = 256
PAGE_KEYS = 500
TXN_PUTS = 100  # they fit in one HTTP/2 frame
HOT_KEY = b"hot:000000000000"


@dataclass(frozen=True, kw_only=True)
class Sizes(Rounds):
    seconds: float
    keys: int


@dataclass(frozen=True)
class Server:
    address: str  # of the leader
    pids: list[int]
    folder: Path


async def puts(server: Server, sizes: Sizes) -> dict[str, float]:
    async with connect(server.address) as client:
        before = await _touch(client)
        result, figures = await _load("Put", server, sizes, PUT, pb.PutRequest(key=HOT_KEY, value=values()[0]))
        if (applied := await _touch(client) - before - 1) < result.operations:
            raise WireError(f"only {applied} of {result.operations} puts were applied")
    return figures


async def gets(server: Server, sizes: Sizes) -> dict[str, float]:
    request = pb.RangeRequest(key=HOT_KEY)
    async with connect(server.address) as client:
        await _touch(client)
        await _settle(client)
        response = await client.call(RANGE, request)
    if [one.value for one in pb.RangeResponse.FromString(response).kvs] != values()[:1]:
        raise WireError("a get returned the wrong value")
    result, figures = await _load("Get", server, sizes, RANGE, request)
    if (complete := result.data_bytes // (PREFIX_BYTES + len(response))) < result.operations:
        raise WireError(f"only {complete} of {result.operations} gets returned the value")
    return figures


async def fill(server: Server, sizes: Sizes) -> None:
    content = values()
    async with connect(server.address) as client:
        for first in range(0, sizes.keys, TXN_PUTS):
            numbers = range(first, min(first + TXN_PUTS, sizes.keys))
            success = [{"request_put": {"key": key_of(at), "value": content[at % VALUES]}} for at in numbers]
            await client.call(TXN, pb.TxnRequest(success=success))


async def listing(server: Server, sizes: Sizes) -> dict[str, float]:
    """Page as Kubernetes does. A write after the first page makes the others read a past revision."""
    request = pb.RangeRequest(key=key_of(0), range_end=key_of(sizes.keys), limit=PAGE_KEYS)
    async with connect(server.address) as client:
        await _settle(client)
        before, began = usage_of(server.pids), time.perf_counter()
        for first in range(0, sizes.keys, PAGE_KEYS):
            page = pb.RangeResponse.FromString(await client.call(RANGE, request))
            left = sizes.keys - first
            if (page.count, len(page.kvs)) != (left, min(left, PAGE_KEYS)) or page.kvs[0].key != key_of(first):
                raise WireError(f"the page at key {first} is wrong")
            request.key = page.kvs[-1].key + b"\0"
            if not first:
                request.revision = page.header.revision
                await _touch(client)
        seconds, cpu = time.perf_counter() - began, usage_of(server.pids).since(before).cpu
    return {f"List {sizes.keys:,} keys in pages of {PAGE_KEYS}, s": seconds, "List, server CPU, s": cpu}


async def _load(
    label: str, server: Server, sizes: Sizes, path: bytes, request: Message
) -> tuple[native.Told, dict[str, float]]:
    connections, before = connections_for(OUTSTANDING), usage_of(server.pids)
    result = await native.h2load(
        server.address,
        path.decode(),
        grpc_message(request.SerializeToString()),
        connections=connections,
        streams=OUTSTANDING // connections,
        seconds=sizes.seconds,
        folder=server.folder,
    )
    if result.errors or not result.operations:
        raise WireError(f"{result.errors} calls failed, and {result.operations} completed")
    return result, {
        f"{label}s per second": result.operations / result.seconds,
        f"{label} p99, ms": result.p99,
        f"{label}, server CPU, µs": usage_of(server.pids).since(before).cpu / result.operations * 1e6,
    }


async def _touch(client: UnaryClient) -> int:
    response = await client.call(PUT, pb.PutRequest(key=HOT_KEY, value=values()[0]))
    return int(pb.PutResponse.FromString(response).header.revision)


async def _settle(client: UnaryClient) -> None:
    """After a burst of puts, etcd 3.4 reads slowly until a few commits without keys have shrunk its write buffer."""
    for _ in range(COMMITS):
        await client.call(b"/etcdserverpb.Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=LEASE_SECONDS))
        await asyncio.sleep(COMMIT_SECONDS)

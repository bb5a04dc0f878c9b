"""The loads whose cost is counted. They run in the caller, on the client of the checkout that is measured.

Invariant: a load sends the same requests in every run.
Invariant: every response is checked, and native writes are read back, so that a failure cannot count as cheap.
"""

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from benchmarks import grpc_client
from benchmarks.load import VALUE, Call, key_of
from kvstore.client import Client
from kvstore.server.api.etcd import messages as pb

WAVE = 256  # callers of a batched load
SLOTS = 64  # of a consumer loop
SCANNED_KEYS = 10
TXN_PUTS = 128
FILL_KEYS = 1_024  # at once
NEW_VALUE = VALUE[::-1]
ETCD_KEY, ETCD_VALUE = b"object", VALUE * 25
RANGE, TXN = "/etcdserverpb.KV/Range", "/etcdserverpb.KV/Txn"
LEASE_SECONDS = 3_600  # of the worker, whose watchdog takes a loop without timers for blocked after a part of this


class WrongResult(Exception):
    """An operation did not do its work."""


class Target(NamedTuple):
    kv: Client
    etcd_address: str
    stack: AsyncExitStack
    keys: Iterator[bytes]  # flushed, with VALUE; each comes once, so no cache has it


async def _nothing() -> None:
    pass


class Work(NamedTuple):
    call: Call
    check: Call = _nothing  # runs after the counting


@dataclass(frozen=True)
class Load:
    """`waves` times, `callers` calls begin together. A wave begins when the cluster has finished the last one."""

    name: str
    prepare: Callable[[Target], Awaitable[Work]]
    waves: int
    callers: int = 1
    operations_per_call: int = 1
    warm_up_waves: int = 6  # a leader defers its followers' work after four commits
    shards: int = 1
    flush_row: str | None = None  # the row for the flush of what it wrote
    caller_row: str | None = None  # the row for the caller's process

    @property
    def operations(self) -> int:
        return self.waves * self.callers * self.operations_per_call

    @property
    def rows(self) -> list[str]:
        return [row for row in (self.name, self.flush_row, self.caller_row) if row]


def _expect(is_right: bool, problem: str) -> None:
    if not is_right:
        raise WrongResult(problem)


def keys_for(shards: int) -> int:
    """How many keys the cluster with that many shards holds: one for each call of its loads."""
    return sum((load.warm_up_waves + load.waves) * load.callers for load in LOADS.values() if load.shards == shards)


def _scattered_keys(count: int) -> Iterator[bytes]:
    return map(key_of, random.Random(0).sample(range(count), count))


async def fill(kv: Client, count: int) -> Iterator[bytes]:
    for first in range(0, count, FILL_KEYS):
        await asyncio.gather(*(kv.put(key_of(number), VALUE) for number in range(first, min(first + FILL_KEYS, count))))
    return _scattered_keys(count)


async def _gets(target: Target) -> Work:
    async def get() -> None:
        _expect(await target.kv.get(next(target.keys)) == VALUE, "a get returned the wrong value")

    return Work(get)


async def _scans(target: Target) -> Work:
    async def scan() -> None:
        items = [item async for item in target.kv.scan(start=key_of(0), end=key_of(SCANNED_KEYS))]
        _expect(len(items) == SCANNED_KEYS, "a scan returned the wrong keys")

    return Work(scan)


async def _puts(target: Target) -> Work:
    written = []

    async def put() -> None:
        written.append(key := next(target.keys))
        await target.kv.put(key, NEW_VALUE)

    async def check() -> None:
        _expect(set(await asyncio.gather(*map(target.kv.get, written))) == {NEW_VALUE}, "a put was not stored")

    return Work(put, check)


async def _etcd(target: Target) -> tuple[grpc_client.Connection, Callable[[pb.TxnRequest], Awaitable[None]]]:
    """A connection on which ETCD_KEY exists, and a function that commits a Txn of puts."""
    connection = await target.stack.enter_async_context(grpc_client.connect(target.etcd_address))
    revision = 0

    async def commit(request: pb.TxnRequest) -> None:
        nonlocal revision
        response = pb.TxnResponse.FromString(await connection.call(TXN, request.SerializeToString()))
        is_whole = response.succeeded and len(response.responses) == len(request.success)
        _expect(is_whole and response.header.revision > revision, "a Txn did not write")
        revision = response.header.revision

    await commit(pb.TxnRequest(success=[{"request_put": {"key": ETCD_KEY, "value": ETCD_VALUE}}]))
    return connection, commit


async def _etcd_gets(target: Target) -> Work:
    connection, _ = await _etcd(target)

    async def get() -> None:
        reply = await connection.call(RANGE, pb.RangeRequest(key=ETCD_KEY).SerializeToString())
        values = [record.value for record in pb.RangeResponse.FromString(reply).kvs]
        _expect(values == [ETCD_VALUE], "an etcd get returned the wrong value")

    return Work(get)


async def _etcd_updates(target: Target) -> Work:
    _, commit = await _etcd(target)
    update = pb.TxnRequest(  # Kubernetes's, with a comparison that keeps succeeding
        compare=[{"key": ETCD_KEY, "target": "MOD", "result": "GREATER", "mod_revision": 0}],
        success=[{"request_put": {"key": ETCD_KEY, "value": ETCD_VALUE}}],
        failure=[{"request_range": {"key": ETCD_KEY}}],
    )
    return Work(lambda: commit(update))


async def _etcd_new_keys(target: Target) -> Work:
    (_, commit), keys = await _etcd(target), _scattered_keys(100 * TXN_PUTS)

    async def put_many() -> None:
        puts = [{"request_put": {"key": key, "value": VALUE}} for key in sorted(itertools.islice(keys, TXN_PUTS))]
        await commit(pb.TxnRequest(success=puts))

    return Work(put_many)


async def _queued_workflows(target: Target) -> Work:
    """Three steps. The starter is not the worker's own, so each run is queued, claimed and awaited by a watch."""
    from benchmarks.apps.app_kvstore import three_steps  # an older checkout can still run the other loads
    from kvstore.workflows import Worker, Workflows

    await target.stack.enter_async_context(Worker(target.kv, [three_steps], lease_ttl=LEASE_SECONDS))
    runs, numbers = Workflows(target.kv), itertools.count(100)

    async def execute() -> None:
        number = next(numbers)
        result = await runs.result(await runs.start(three_steps, number, id=f"run-{number}"))
        _expect(result == number * 1_000 + 123, "a workflow returned the wrong result")

    return Work(execute)


async def _messages(name: str, target: Target) -> Work:
    """From the enqueue to the handler of a waiting consumer loop. The wave includes the acknowledgements."""
    from kvstore.recipes import Message, Queue

    handled, queue = asyncio.Queue[bytes](), Queue(target.kv, name, visibility=LEASE_SECONDS)

    async def handle(message: Message) -> None:
        handled.put_nowait(message.value)

    async def send() -> None:
        await queue.enqueue(VALUE)
        _expect(await handled.get() == VALUE, "a handler got the wrong value")

    async def check() -> None:
        _expect(await target.kv.count(prefix=name + "/{queue-") == 0, "a message was not acknowledged")

    await target.stack.enter_async_context(queue.consume(handle, concurrency=SLOTS))
    return Work(send, check)


LOADS = {
    load.name: load
    for load in (  # those with equal `shards` share a cluster, in this order
        Load("flushed get", _gets, 8, WAVE, warm_up_waves=1),
        Load("lone get", _gets, 32),
        Load("lone scan", _scans, 32, caller_row="lone scan: library"),
        Load("batched put", _puts, 20, WAVE, flush_row="batched put: flush"),  # enough for a flush to write a run
        Load("lone put", _puts, 32),
        Load("lone etcd get", _etcd_gets, 32),
        Load("lone etcd Txn", _etcd_updates, 32),
        Load("put in a Txn of 128", _etcd_new_keys, 8, 1, TXN_PUTS, flush_row="put in a Txn of 128: flush"),
        Load("queued workflow", _queued_workflows, 8, warm_up_waves=2, caller_row="queued workflow: library"),
        Load("lone message", partial(_messages, "lone"), 16, caller_row="lone message: library"),
        Load("batched message", partial(_messages, "batched"), 4, SLOTS, caller_row="batched message: library"),
        Load("put on 64 shards", _puts, 8, WAVE, shards=64),
    )
}
ROWS = [row for load in LOADS.values() for row in load.rows]

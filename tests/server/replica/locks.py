"""Sends the steps of a two-phase commit to a simulated leader."""

import asyncio

import msgspec

from kvstore.operations import Mutation, Put, Txn, encode
from kvstore.operations.two_phase import Attempt, Prepare, Resolve
from kvstore.server.router.local import stage_write
from kvstore.wire.stream import Mutate
from tests.server.replica.world import SHARD, SimNode


def send(node: SimNode, *operations: Mutation) -> asyncio.Future:
    future = asyncio.get_running_loop().create_future()
    frame = Mutate(1, SHARD, 1, 10_000, b"", 0, 0, msgspec.Raw(encode(operations)))
    stage_write(node.multiraft, node.replica, frame, list(operations), future.set_result)
    return future


def attempt(node: SimNode, age: int) -> Attempt:
    return Attempt(bytes([age]) * 16, b"k", age, node.router.stamp_ms())


def lock(node: SimNode, age: int, *operations) -> asyncio.Future:
    return send(node, Prepare(0, b"", b"", attempt(node, age), Txn(0, [], list(operations) or [Put(0, b"k", b"10")])))


def commit(node: SimNode, age: int) -> asyncio.Future:
    return send(node, Resolve(0, b"", b"", attempt(node, age), "then"))

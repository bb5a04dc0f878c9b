"""The queue in which the transactions of different clients take turns."""

import asyncio

import msgspec
import pytest

from jepsen.sim.loop import simulated
from kvstore.base.errors import Invalid
from kvstore.base.limits import Limits
from kvstore.operations import decode_reads, encode
from kvstore.operations.turns import TakeTurn, TurnStatus
from kvstore.server.service.authenticator import Caller
from kvstore.server.service.commit.turn_queue import TURNS_MAX, TurnQueue
from kvstore.server.service.handlers import HandlerCall
from kvstore.server.state.reader import NOT_ALONE
from kvstore.wire.stream import Read
from tests.server.state.keyspace import Keyspace


def take(queue, number, *keys, elapsed_ms=0, keyspace=1, who=""):
    call = HandlerCall(keyspace, Read(0, 0, 0, 5_000, -1, msgspec.Raw()), Caller(name=who))
    return asyncio.create_task(queue.take(call, TakeTurn(0, number, list(keys), elapsed_ms)))


@simulated
async def test_the_oldest_goes_first_and_an_abandoned_turn_expires():
    queue = TurnQueue()
    assert await take(queue, 1, b"k") == TurnStatus.FREE
    young, old = take(queue, 2, b"k"), take(queue, 3, b"k", elapsed_ms=100)
    await take(queue, 1)
    await take(queue, 3, who="another principal")
    assert (await old, await young) == (TurnStatus.WAITED, TurnStatus.BUSY)
    await asyncio.sleep(0.6)
    assert await take(queue, 2, b"k") == TurnStatus.FREE


@simulated
async def test_each_keyspace_has_its_own_bounded_queue():
    queue = TurnQueue()
    statuses = await asyncio.gather(*[take(queue, number, b"k") for number in range(TURNS_MAX + 1)])
    assert statuses == [TurnStatus.FREE, *[TurnStatus.BUSY] * (TURNS_MAX - 1), TurnStatus.NONE]
    assert await take(queue, 1, b"k", keyspace=2) == TurnStatus.FREE
    await asyncio.sleep(1.1)
    assert not queue._keyspaces


@pytest.mark.parametrize(("keys", "elapsed_ms"), [([b""], 0), ([b"k"] * 17, 0), ([b"k"], -1)])
def test_malformed_requests_are_refused(keys, elapsed_ms):
    with pytest.raises(Invalid):
        decode_reads(encode([TakeTurn(0, 1, keys, elapsed_ms)]), Limits())


def test_a_shard_refuses_a_request_that_shared_its_frame():
    assert Keyspace().read(TakeTurn(0, 1, [b"k"], 0)) is NOT_ALONE

"""The lock benchmark counts only real handovers."""

import random
from contextlib import nullcontext, suppress

import pytest

from benchmarks.compare.etcd_wire import DATA, END_STREAM, HEADERS, field, frame, grpc_message
from benchmarks.compare.wire import WireError
from benchmarks.transactions.etcd_lock import EtcdLock
from benchmarks.transactions.locks import rate
from tests.benchmarks.test_watch import pieces

TRAILERS = frame(HEADERS, END_STREAM, 1, b"")
GRANTED = frame(DATA, 0, 1, grpc_message(field(2, b"a/1"))) + TRAILERS


class Replay:
    def __init__(self, data, rng):
        self.pieces = pieces(bytes(data), rng)
        self.write = bytearray().extend

    async def read(self):
        if data := next(self.pieces, None):
            return data
        raise WireError("closed")


async def test_two_holders_fail_the_run():
    with pytest.raises(ExceptionGroup) as raised:
        await rate([nullcontext(), nullcontext()], 60)
    assert raised.group_contains(RuntimeError, match="together")


async def test_only_a_response_with_the_key_grants_the_etcd_lock():
    rng = random.Random(1)
    with pytest.raises(WireError, match="refused"):
        await EtcdLock(Replay(TRAILERS, rng), b"a", 1).__aenter__()
    for _ in range(200):
        await EtcdLock(Replay(GRANTED, rng), b"a", 1).__aenter__()
        data = bytearray(GRANTED)
        data[rng.randrange(len(data))] = rng.randrange(256)
        with suppress(WireError):
            await EtcdLock(Replay(data, rng), b"a", 1).__aenter__()
            assert b"a/1" in data

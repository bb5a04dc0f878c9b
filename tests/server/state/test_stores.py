"""The state machine produces the same bytes on LMDB and the memory store as on the fake store.

Applies a random log with random flushes, crashes and restarts that replay from the last flush, then compares all
records, the image and the sessions.
"""

import asyncio
import random
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvstore.server.state.command import DecodedWrite, decode_payload
from kvstore.storage.state.store import EnvStateStore
from tests.server.state.fake_store import replicated
from tests.server.state.machine import GROUP, Machine, descriptor
from tests.server.state.random_log import LIMITS, random_log, replay
from tests.server.state.stores import flush, load
from tests.storage.backends import Backend, LmdbBackend, MemoryBackend, durable

FIRST = 6  # index of the first entry: Machine begins at 5


@pytest.fixture(params=["lmdb", "memory"])
async def backend(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Backend]:
    loop = asyncio.get_running_loop()
    found: Backend = LmdbBackend(loop, tmp_path) if request.param == "lmdb" else MemoryBackend(loop)
    yield found
    found.close()


@pytest.mark.parametrize("seed", range(3))
async def test_the_stores_of_a_node_hold_what_the_fake_holds(backend: Backend, seed: int) -> None:
    rng = random.Random(seed)
    log = random_log(seed, 80)
    expected = replay(log, flush_every=1_000, reload=0)
    expected.flush()
    store: EnvStateStore = backend.state()
    founded = Machine(LIMITS, shard=descriptor(b"k05", b"k55")).store.images[GROUP]
    await durable(lambda done: store.create_shard(GROUP, founded, done))
    state = load(store)
    while state.applied_index - FIRST + 1 < len(log):
        payload = decode_payload(log[state.applied_index - FIRST + 1])
        writes = [DecodedWrite.decode(command) for command in payload.writes]
        state.apply_entry(state.applied_index + 1, 1, payload.stamp, writes)
        if rng.random() < 0.15:
            await flush(store, state)
        if rng.random() < 0.05:
            backend.crash(rng)
            store = backend.state()
            state = load(store)
    await flush(store, state)
    backend.close()
    store = backend.state()
    shard = state.descriptor
    pairs, more = store.scan(shard.start, shard.end, limit=1_000_000, bytes_max=1 << 40)
    assert not more
    assert dict(pairs) == expected.store.records
    assert store.shards()[GROUP].data_bytes == expected.store.images[GROUP].data_bytes
    assert replicated(store.shards()[GROUP]) == replicated(expected.store.images[GROUP])
    assert dict(store.sessions(GROUP)) == dict(expected.store.sessions(GROUP))
    assert backend.fatal == []

"""A restore over a link that is too slow for the usual time limit of a batch."""

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock, Mock

from jepsen.sim.loop import simulated
from kvstore.backups.restore.records import BATCH_BYTES, KeyspaceRestore, KeyspaceSource
from kvstore.backups.restore.run import RestSink
from kvstore.operations import Item

RATE = 15_000  # bytes per second: an eighth of 1 Mbit/s


@simulated
async def test_batches_get_time_for_their_size_after_a_timeout():
    posts = []

    @asynccontextmanager
    async def post(method, url, *, data, headers, timeout):
        posts.append(url)
        assert len(posts) < 10
        async with asyncio.timeout(timeout.total):
            await asyncio.sleep(len(data.getvalue()) / RATE)
        yield Mock(status=200, read=AsyncMock(return_value=b'{"revision": 1, "end": ""}'))

    rest = Mock(endpoints=("http://n1:1",), get=AsyncMock(return_value={"shards": []}))
    keyspace, manifest = Mock(revision=1), Mock(pieces=[], begun_ms=1 << 60, checksum="0")
    restore = KeyspaceRestore(RestSink(rest, Mock(request=post), "default"), KeyspaceSource(keyspace, Mock(), manifest))
    for _ in range(3):
        assert await restore.send(b"a", 1, [Item(b"a", bytes(BATCH_BYTES), 1, 1, 1)], [(0, 0)]) == (1, b"")
    assert len(posts) == 4

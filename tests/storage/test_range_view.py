"""A view keeps showing the moment at which it was opened, in every phase of a flush."""

import asyncio
import random

import pytest

from kvstore.storage.protocol import SnapshotHeader
from tests.storage.backends import Backend, image


@pytest.mark.parametrize("seed", range(3))
async def test_view_equals_a_scan_at_the_time_it_was_opened(backend: Backend, seed: int) -> None:
    rng, store = random.Random(seed), backend.state()
    views = []

    def write_and_open() -> None:
        for _ in range(rng.choice((0, 20, 900))):
            key, choice = b"%04d" % rng.randrange(2_000), rng.random()
            held = store.delete(key) if choice < 0.2 else store.put_blind(key, rng.randbytes(4), len(views) + 1)
            if choice > 0.9:
                store.undo(key, held)
        start = rng.randrange(500)
        bounds = b"%04d" % start, b"%04d" % (start + rng.choice((50, 2_000)))
        view = store.open_view(SnapshotHeader(2, image(1), *bounds))
        views.append((view, store.scan(*bounds, limit=10_000, bytes_max=1 << 30)[0]))

    for _ in range(5):
        write_and_open()
        store.freeze()
        write_and_open()
        flushed = asyncio.Event()
        store.write_frozen({}, flushed.set)
        for _ in range(3):
            write_and_open()
            await asyncio.sleep(0)
        await flushed.wait()
    assert any(expected for _, expected in views)
    for view, expected in views:
        assert [(key, record) for key, record in view if record is not None] == expected
        view.close()

"""Watches that are read inside the node, as REST's are."""

import asyncio
from unittest.mock import Mock

import msgspec
import pytest

from kvstore.server.resources.memory import UNMETERED_BYTES
from kvstore.server.service.watch import subscription


@pytest.mark.parametrize("is_waiting", [False, True])
@pytest.mark.parametrize(("size", "needs_turn"), [(UNMETERED_BYTES, False), (UNMETERED_BYTES + 1, True)])
async def test_a_large_frame_is_decoded_only_in_a_turn(monkeypatch, is_waiting, size, needs_turn):
    turn = asyncio.Event()
    monkeypatch.setattr(subscription, "decode_deltas", lambda data: [len(data)])
    monkeypatch.setattr(subscription, "Tracker", lambda token: Mock(take=list))
    watch = subscription.Subscription(lambda sink: Mock(), turn.wait)
    watch.on_open(0, "")
    reading = asyncio.ensure_future(watch.next())
    if is_waiting:
        await asyncio.sleep(0)
    watch.on_changes(0, msgspec.Raw(bytes(size)), False)
    await asyncio.wait([reading], timeout=0.02)
    assert reading.done() != needs_turn
    turn.set()
    assert await reading == [size]

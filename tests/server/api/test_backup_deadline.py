"""A backup stream may last as long as it makes progress."""

import asyncio

import pytest

from kvstore.base.limits import MIB
from kvstore.server.api.rest.backup import progress_deadline
from tests.storage.conformance.machine import VirtualLoop


async def stream(mib_per_minute: int) -> None:
    async with progress_deadline() as sent:
        for _ in range(150):
            await asyncio.sleep(60)
            sent(mib_per_minute * MIB)


def test_only_a_stream_without_enough_progress_times_out() -> None:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(stream(2))
        with pytest.raises(TimeoutError):
            runner.run(stream(1))

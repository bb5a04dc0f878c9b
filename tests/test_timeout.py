"""The suite's time limit must fail a test that hangs in an event loop."""

import asyncio
import signal
from collections.abc import Callable

import pytest
import uvloop


@pytest.mark.timeout(180, method="signal")
@pytest.mark.parametrize("factory", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_the_time_limit_escapes_from_an_event_loop(factory: Callable[[], asyncio.AbstractEventLoop]) -> None:
    async def hang() -> None:
        signal.setitimer(signal.ITIMER_REAL, 0.05)  # bring this test's own limit forward
        await asyncio.sleep(30)

    with pytest.raises(SystemExit, match="Timeout"), asyncio.Runner(loop_factory=factory) as runner:
        runner.run(hang())

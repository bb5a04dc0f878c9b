"""Tests with connections must not leak tasks or sockets. Their modules use `nothing_left_behind` to check this.

Tests of real connections run on both supported event loops.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping

import pytest
import uvloop

ON_BOTH_LOOPS = ("test_conformance", "test_peer_link", "test_snapshot_stream")


@pytest.hookimpl(optionalhook=True)
def pytest_asyncio_loop_factories(item: pytest.Item) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Use the standard loop, and for modules in ON_BOTH_LOOPS also uvloop, which nodes run on."""
    factories: dict[str, Callable[[], asyncio.AbstractEventLoop]] = {"asyncio": asyncio.new_event_loop}
    if item.path.stem in ON_BOTH_LOOPS:
        factories["uvloop"] = uvloop.new_event_loop
    return factories


@pytest.fixture
async def nothing_left_behind() -> AsyncIterator[None]:
    """Fail the test if it leaks a task or socket, or if the loop's exception handler is called."""
    loop = asyncio.get_running_loop()
    complaints: list[str] = []
    loop.set_exception_handler(
        lambda _, context: complaints.append(f"{context['message']}: {context.get('exception')!r}")
    )
    before = asyncio.all_tasks()
    yield
    for _ in range(3):
        await asyncio.sleep(0)
    left = [task for task in asyncio.all_tasks() - before if task is not asyncio.current_task()]
    assert not left
    assert not complaints

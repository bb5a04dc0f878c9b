"""Makes pytest-timeout end every hang, including those in an event loop and in the cleanup after a failure."""

import asyncio
import signal
from collections import Counter
from collections.abc import Generator
from types import FrameType

import pytest
from pytest_timeout import Settings

from jepsen.waits import waiting_frames

SETTINGS = pytest.StashKey[Settings]()


def _place(frame: FrameType) -> str:
    return f"{frame.f_code.co_qualname}:{frame.f_lineno}"


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(item: pytest.Item, settings: Settings) -> Generator[None, object, object]:
    """Event loops log and discard the failure that pytest-timeout raises in a callback, but let SystemExit through."""
    item.stash[SETTINGS] = settings
    result = yield
    fail = signal.getsignal(signal.SIGALRM)
    if not callable(fail):  # --timeout-method=thread
        return result

    def on_alarm(number: int, frame: FrameType | None) -> None:
        try:
            fail(number, frame)
        except pytest.fail.Exception as failure:
            try:
                tasks = asyncio.all_tasks()
            except RuntimeError:  # no loop is running
                raise failure from None
            waits = Counter(" > ".join(map(_place, waiting_frames(task))) for task in tasks)
            own_first = sorted(waits, key=lambda chain: not chain.startswith("test_"))
            lines = [f"{waits[chain]} x {chain}" for chain in own_first]
            raise SystemExit("\n".join([f"{failure} Pending tasks:", *lines])) from None

    signal.signal(signal.SIGALRM, on_alarm)
    signal.setitimer(signal.ITIMER_REAL, settings.timeout, settings.timeout)  # the cleanup after a timeout may hang too
    return result


@pytest.hookimpl(wrapper=True)
def pytest_exception_interact(node: pytest.Item | pytest.Collector) -> Generator[None, object, object]:
    """pytest-timeout cancels its timer at a failure, in case a debugger starts. Start it again for the teardown."""
    result = yield
    settings = node.stash.get(SETTINGS, None)
    if settings is not None and not settings.func_only:
        node.ihook.pytest_timeout_set_timer(item=node, settings=settings)
    return result

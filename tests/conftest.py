"""Options of the whole suite, and what it takes to run it in several processes.

Invariant: of what waits for real clocks, sockets or processes, two tests run at a time, in however many processes of
           pytest: they have time-outs that hold on a machine that is busy, not on one that is swamped. What computes,
           mostly on virtual time, goes wherever there is room.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Generator
from pathlib import Path
from types import FrameType

import pytest

FOLDER = Path(__file__).parent
COMPUTES = {"benchmarks", "jepsen", "manual", "placement", "raft", "replica", "state"}
UNDER_ATTACK = {"crash", "jepsen", "node", "upgrade"}  # about half of what waits, by time
WAITS_ALL_THE_SAME = {f"jepsen/test_{name}.py" for name in ("administration", "preload", "router", "run", "switch")}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rewrite", action="store_true", help="regenerate the Raft transcripts; review the diff")


def pytest_configure() -> None:
    """A background job inherits ignored signals (SIGHUP under nohup), and so would the processes that tests signal."""
    for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP):
        if signal.getsignal(number) == signal.SIG_IGN:
            signal.signal(number, lambda *_: None)  # still ignored here, but exec resets a handler to the default


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        path = item.path.relative_to(FOLDER)
        if path.parts[0] not in COMPUTES or path.as_posix() in WAITS_ALL_THE_SAME:
            group = "clusters under attack" if path.parts[0] in UNDER_ATTACK else "real time"
            item.add_marker(pytest.mark.xdist_group(group))


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer() -> Generator[None, object, object]:
    """Event loops log and discard the failure that pytest-timeout raises in a callback, but let SystemExit through."""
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
            raise SystemExit("\n".join([f"{failure} Pending tasks:", *map(repr, tasks)])) from None

    signal.signal(signal.SIGALRM, on_alarm)
    return result


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """xdist sends captured output as UTF-8, and some tests log lone surrogates."""
    report = yield
    report.sections = [(title, text.encode(errors="backslashreplace").decode()) for title, text in report.sections]
    return report


@pytest.fixture
def no_drain_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """A stopping node never gives up on a request, so a drain that waits for the wrong thing hangs the test."""
    for name in ("server.DRAIN_SECONDS", "stream.socket.DRAIN_SECONDS", "stream.socket.CLOSE_SECONDS"):
        monkeypatch.setattr(f"kvstore.api.{name}", 3_600.0)

"""Suite-wide options, and the distribution of tests over xdist workers.

A file runs on one worker, so that its module-scoped fixtures, some of them expensive, are built once.
"""

import gc
import os
import signal
from collections.abc import Generator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from kvstore.cli.messages import print_messages
from kvstore.system.child_process import NO_FIRST_START_FILE

pytest_plugins = ["tests.ci.recorder", "tests.required_tools", "tests.tiers", "tests.timeouts"]

os.environ[NO_FIRST_START_FILE] = "1"  # or every `kvstore serve` would leave a file in the home directory
FOLDER = Path(__file__).parent
# Shared fixtures and checks live outside the test files. Their failed assertions should show values too.
pytest.register_assert_rewrite(*(f"tests.{package.parent.name}" for package in FOLDER.glob("*/__init__.py")))

from tests.ci.durations import DIVISIBLE  # noqa: E402 (after its package is registered)

# By default, Hypothesis fails a test whose examples are slow to generate or run, which depends on the machine.
settings.register_profile("kvstore", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("kvstore")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rewrite", action="store_true", help="regenerate the Raft transcripts; review the diff")


def pytest_configure(config: pytest.Config) -> None:
    # Hypothesis does hold its generator, but looks for the holder with gc.get_referrers, which skips frozen objects.
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed")
    print_messages()  # the first kvctl command does this for its whole process, so tests would depend on their order
    # A background job inherits ignored signals (SIGHUP under nohup), and so would the processes that tests signal.
    for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP):
        if signal.getsignal(number) == signal.SIG_IGN:
            signal.signal(number, lambda *_: None)  # still ignored here, but exec resets a handler to the default


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Modules and test items live until the end. Frozen, they cost the garbage collector nothing during the tests."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.hookimpl(tryfirst=True)  # before xdist reads the markers
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        path = item.path.relative_to(FOLDER)
        if path.parts[0] == "compose":  # one at a time: they share the Docker engine
            item.add_marker(pytest.mark.xdist_group("compose"))
        elif not item.nodeid.startswith(DIVISIBLE):
            item.add_marker(pytest.mark.xdist_group(path.as_posix()))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """xdist sends captured output as UTF-8, and some tests log lone surrogates."""
    report = yield
    report.sections = [(title, text.encode(errors="backslashreplace").decode()) for title, text in report.sections]
    return report


@pytest.fixture(scope="session", autouse=True)
def keep_priority() -> Generator[None]:
    """`kvctl backup` lowers its priority. In this process, that would starve every later test on the same worker."""
    with pytest.MonkeyPatch.context() as patch:
        patch.delattr(os, "nice")
        yield


@pytest.fixture(scope="module", autouse=True)
def short_collections() -> Generator[None]:
    """Freeze again after each file, since a simulation unfreezes everything. A collection of the whole heap stops
    this process for seconds on a busy machine, which exceeds the timeouts of the clients and nodes in it."""
    yield
    gc.collect()
    gc.freeze()


@pytest.fixture
def no_drain_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """A stopping node never gives up on a request, so a drain that waits for the wrong thing hangs the test."""
    for name in ("http.server.DRAIN_SECONDS", "stream.socket.CLOSE_SECONDS"):
        monkeypatch.setattr(f"kvstore.server.api.{name}", 3_600.0)

"""A test or a teardown that hangs ends with a timeout, and the run continues."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

HANGING = """
import signal, threading, pytest

def hang():
    left, interval = signal.getitimer(signal.ITIMER_REAL)
    assert left, "no timer is running"
    signal.setitimer(signal.ITIMER_REAL, 0.05, interval)  # brings it forward, so the limit itself can be generous
    threading.Event().wait()

@pytest.fixture
def hangs(request):
    request.addfinalizer(hang)

@pytest.fixture
def fails(hangs):
    raise ValueError

def test_failure(hangs):
    assert False

def test_failed_setup(fails):
    pass

def test_timeout_and_two_hanging_finalizers(hangs, request):
    request.addfinalizer(hang)
    hang()

def test_next():
    pass
"""

WAITING = """
import asyncio, signal

async def inner():
    asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGALRM)  # once this task waits
    await asyncio.Event().wait()

async def outer():
    await inner()

def test_waits():
    loop = asyncio.new_event_loop()
    loop.run_until_complete(outer())
"""


def output_of(tests, folder):
    (folder / "test_hanging.py").write_text(tests)
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "pytest_timeout", "-p", "tests.timeouts", "--timeout", "600"]
    ended = subprocess.run([*command, "--tb=short"], cwd=folder, env=environment, capture_output=True, text=True)
    return ended.stdout + ended.stderr


@pytest.mark.slow
def test_a_teardown_after_a_failure_is_bounded(tmp_path):
    output = output_of(HANGING, tmp_path)
    assert "2 failed, 1 passed, 4 errors" in output, output
    assert "no timer is running" not in output


@pytest.mark.slow
def test_a_timeout_shows_where_each_task_waits(tmp_path):
    output = output_of(WAITING, tmp_path)
    assert "1 x outer:9 > inner:6 > Event.wait:" in output, output

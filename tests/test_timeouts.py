"""A teardown that hangs after a failure ends with a timeout, and the run continues."""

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


@pytest.mark.slow
def test_a_teardown_after_a_failure_is_bounded(tmp_path):
    (tmp_path / "test_hanging.py").write_text(HANGING)
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "pytest_timeout", "-p", "tests.timeouts", "--timeout", "600"]
    ended = subprocess.run([*command, "--tb=short"], cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert "2 failed, 1 passed, 4 errors" in ended.stdout, ended.stdout + ended.stderr
    assert "no timer is running" not in ended.stdout

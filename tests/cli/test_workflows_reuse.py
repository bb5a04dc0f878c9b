"""`kvctl workflows` with --reuse-id."""

import json

import pytest

from tests.cli.conftest import Kvctl


@pytest.mark.slow
def test_a_start_or_a_signal_replaces_only_a_finished_run(ctl: Kvctl) -> None:
    def shown() -> tuple[str, object]:
        run = json.loads(ctl("workflows", "show", "reused", "-o", "json").stdout)
        return run["status"], run["input"]

    start = ("workflows", "start", "order", "--id", "reused", "--reuse-id", "--input")
    ctl(*start, "1")
    ctl(*start, "2", exit_code=4)
    ctl("workflows", "cancel", "reused")
    ctl(*start, "2")
    assert shown() == ("pending", [2])
    ctl("workflows", "cancel", "reused")
    ctl("workflows", "signal", "reused", "go", "--start", "order", "--start-input", "3", "--reuse-id")
    assert shown() == ("pending", [3])
    assert "needs --id" in ctl("workflows", "start", "order", "--reuse-id", exit_code=2).stderr
    assert "needs --start" in ctl("workflows", "signal", "reused", "go", "--reuse-id", exit_code=2).stderr
    ctl("workflows", "delete", "reused", "--force")

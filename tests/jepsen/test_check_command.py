"""`python -m jepsen check`: exit codes, the final JSON line and resource limits.

The command runs in-process through click's runner, and once as a subprocess.
"""

import json
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from jepsen.checker.history import Event, History, pair
from jepsen.checker.linearizability import check
from jepsen.checker.models import model_named
from jepsen.checker.search import Answer
from jepsen.commands import jepsen
from tests.jepsen.generated_histories import CLIENTS, write_append_log, write_register_log

HARD = 26


def _run(*arguments: str | Path) -> tuple[Result, dict[str, Any]]:
    result = CliRunner().invoke(jepsen, ["check", *map(str, arguments)])
    lines = result.stdout.splitlines()
    last: dict[str, Any] = json.loads(lines[-1]) if lines else {}
    return result, last


@pytest.mark.parametrize(
    ("write", "rounds", "valid", "code"),
    [
        (write_register_log, 20, True, 0),
        (write_register_log, 20, False, 1),
        (write_register_log, 0, True, 0),
        (write_append_log, 40, True, 0),
        (write_append_log, 40, False, 1),
    ],
)
def test_the_last_line_and_the_exit_code_say_the_verdict(tmp_path, write, rounds, valid, code):
    path, ops = write(tmp_path / "history.log", rounds=rounds, valid=valid), rounds * CLIENTS
    began = time.monotonic()
    result, last = _run(path)
    assert result.exit_code == code
    assert (last["valid"], last["ops"]) == (valid, ops)
    assert 0 <= last["seconds"] <= time.monotonic() - began
    assert set(last) == {"valid", "ops", "seconds"}
    assert ("linearizable" in result.stdout) and ("counterexample" in result.stdout) is not valid


def test_format_and_model_may_be_named(tmp_path: Path) -> None:
    path = write_register_log(tmp_path / "history.log")
    result, _ = _run(path, "--format", "porcupine-etcd", "--model", "cas-register")
    assert result.exit_code == 0
    result, last = _run(path, "--format", "knossos")
    assert (result.exit_code, last) == (2, {})
    assert "line 1: " in result.stderr
    result, last = _run(path, "--model", "queue")
    assert (result.exit_code, last) == (2, {})
    assert "a queue supports" in result.stderr


def test_the_file_may_name_its_model(tmp_path: Path) -> None:
    path = tmp_path / "history.jsonl"
    path.write_text('{"history": 1, "model": "counter", "initial": 5}\n')
    with path.open("a") as file:
        for fields in ({"type": "invoke"}, {"type": "ok", "value": 5}):
            file.write(json.dumps({"process": 0, "f": "read", **fields}) + "\n")
    assert _run(path)[1]["valid"] is True
    path.write_text(path.read_text().replace("counter", "heap"))
    result, _ = _run(path)
    assert result.exit_code == 2
    assert "unknown model 'heap'" in result.stderr


def _lines(path: Path, *fields: dict[str, Any]) -> Path:
    path.write_text("".join(json.dumps({"process": 0, **one}) + "\n" for one in fields))
    return path


def test_transactions_on_lists_are_reported_by_their_cycles(tmp_path: Path) -> None:
    txn = {"f": "txn"}
    path = _lines(
        tmp_path / "lists.jsonl",
        {**txn, "type": "invoke", "value": [["append", "x", 1]]},
        {**txn, "type": "ok", "value": [["append", "x", 1]]},
        {**txn, "type": "invoke", "value": [["r", "x", None]]},
        {**txn, "type": "ok", "value": [["r", "x", []]]},
    )
    result, last = _run(path, "--html", tmp_path / "page.html")
    assert (result.exit_code, last["valid"], last["ops"]) == (1, False, 2)
    assert "G-single-realtime:" in result.stdout
    assert "-realtime->" in result.stdout
    page = (tmp_path / "page.html").read_text()
    assert "G-single-realtime" in page
    assert '"edges":[[1,0,"rw","read x as [], missing 1 from"],[0,1,"realtime",' in page
    good = _lines(path, {**txn, "type": "invoke", "value": [["append", "x", 1]]}, {**txn, "type": "info"})
    result, last = _run(good, "--html", tmp_path / "page.html", "--model", "list-append")
    assert (result.exit_code, last["valid"]) == (0, True)


def test_a_set_is_reported_by_what_became_of_its_elements(tmp_path: Path) -> None:
    path = _lines(
        tmp_path / "set.jsonl",
        {"f": "add", "type": "invoke", "value": 1},
        {"f": "add", "type": "ok", "value": 1},
        {"f": "read", "type": "invoke"},
        {"f": "read", "type": "ok", "value": []},
    )
    result, last = _run(path)
    assert (result.exit_code, last["valid"]) == (1, False)
    assert "lost: 1\n" in result.stdout
    twice = _lines(
        path,
        {"f": "add", "type": "invoke", "value": 1},
        {"f": "add", "type": "ok", "value": 1},
        {"f": "read", "type": "invoke"},
        {"f": "read", "type": "ok", "value": [1, 1]},
    )
    result, last = _run(twice)
    assert (result.exit_code, last["valid"]) == (1, False)
    assert "duplicated: 1\n" in result.stdout


def test_as_a_process_of_its_own(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "jepsen", "check", str(write_register_log(tmp_path / "a.log", valid=False))]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert done.returncode == 1
    assert json.loads(done.stdout.splitlines()[-1])["valid"] is False
    assert done.stderr == ""


def _hard() -> History:
    """Build a slow case: adds of distinct powers of two with unknown outcomes, then a read of an impossible sum."""
    events = [Event(number, number, "invoke", "add", value=2 << number) for number in range(HARD)]
    events += [Event(HARD, HARD, "invoke", "read"), Event(HARD, HARD, "ok", "read", value=(4 << HARD) - 3)]
    return pair(events)


def test_out_of_time_is_unknown_and_never_a_pass(tmp_path: Path) -> None:
    verdict = check(_hard(), model_named("counter"), seconds_max=0.1)
    assert verdict.valid is None
    assert "out of time" in verdict.why
    assert verdict.seconds < 5
    assert verdict.summary()["valid"] == "unknown"
    path = tmp_path / "hard.jsonl"
    with path.open("w") as file:
        for number in range(HARD):
            file.write(json.dumps({"process": number, "type": "invoke", "f": "add", "value": 2 << number}) + "\n")
        file.write(json.dumps({"process": HARD, "type": "invoke", "f": "read"}) + "\n")
        file.write(json.dumps({"process": HARD, "type": "ok", "f": "read", "value": (4 << HARD) - 3}) + "\n")
    result, last = _run(path, "--time-limit", "0.1")
    assert (result.exit_code, last["valid"]) == (2, "unknown")


def test_out_of_memory_is_unknown() -> None:
    verdict = check(_hard(), model_named("counter"), memory_bytes_max=1 << 20)
    assert verdict.valid is None
    assert "out of memory" in verdict.why


def test_an_unknown_part_does_not_hide_an_illegal_one() -> None:
    """One part times out and another is illegal. The verdict is invalid whichever is checked first."""
    for lines in (1, HARD * 2):
        history = _hard()
        for one in history.operations:
            one.key = "hard"
        bad = pair(
            [Event(n, 0, kind, "read", "bad", value=7) for n in range(lines) for kind in ("invoke", "ok")]
        ).operations
        for one in bad:
            one.index += len(history.operations)
        history.operations += bad
        verdict = check(history, model_named("counter"), seconds_max=0.2, every_part=True)
        assert verdict.valid is False
        assert [part.answer for part in verdict.parts] == [Answer.ILLEGAL, Answer.UNKNOWN]


def test_the_first_illegal_part_ends_the_check_unless_all_are_wanted() -> None:
    events = [Event(n, 0, kind, "read", f"k{n}", value=n) for n in range(4) for kind in ("invoke", "ok")]
    verdict = check(pair(events), model_named("register"))
    assert verdict.valid is False
    assert sum(part.result is None for part in verdict.parts) == 3
    assert all(part.result for part in check(pair(events), model_named("register"), every_part=True).parts)

"""kvctl watch, history and get --revision."""

import json
import os
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.backups.backup.programs import MAIN


def events(ctl, *arguments):
    return [json.loads(line) for line in ctl("watch", *arguments, "-o", "json").stdout.splitlines()]


@contextmanager
def watching(ctl, *arguments):
    command = [sys.executable, "-c", MAIN, "--endpoints", ctl.endpoints, "watch", *arguments]
    with subprocess.Popen(
        command,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=os.environ | {"PYTHONUNBUFFERED": ""},
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # background jobs inherit SIG_IGN
    ) as process:
        try:
            assert process.stderr.readline().startswith("watching")
            yield process
        finally:
            process.kill()


def test_a_token_resumes_after_its_event(ctl):
    ctl("put", "w/a", "1")
    (listed,) = events(ctl, "--prefix", "w/", "--initial", "--limit", "1")
    assert (listed["type"], listed["key"], listed["value"], listed["initial"]) == ("put", "w/a", "1", True)
    ctl("put", "other", "x")
    ctl("put", "w/a", "@base64:/w==", "--ttl", "1ms")
    put, expiry = events(ctl, "--prefix", "w/", "--resume", listed["token"], "--previous", "--limit", "2")
    assert (put["value_base64"], put["previous"]["value"]) == ("/w==", "1")
    assert (expiry["type"], "value" in expiry) == ("delete", False)
    line = ctl("watch", "--prefix", "w/", "--resume", put["token"], "--previous", "--limit", "1").stdout
    assert line == f"delete\t{expiry['mod_revision']}\tw/a\t\twas \\xff\n"
    assert "INVALID" in ctl.error("watch", "other", "--resume", put["token"], exit_code=1)


def test_control_characters_are_escaped(ctl):
    text = "\x1b[2J\x9b\x7f\n\u2028\u202e"
    ctl("put", text, text)
    assert events(ctl, "--initial", "--limit", "1")[0]["value"] == text
    for output in ("table", "json"):
        assert ctl("watch", "--initial", "--limit", "1", "-o", output).stdout[:-1].replace("\t", "").isprintable()
        assert not set("\x1b\x9b") & set(ctl("history", text, "-o", output).stdout)


def test_ctrl_c_prints_a_resume_token(ctl):
    with watching(ctl, "k") as process:
        revision = ctl.json("put", "k", "1")["revision"]
        assert process.stdout.readline() == f"put\t{revision}\tk\t1\n"
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == 130
        (message,) = process.stderr
    ctl("put", "k", "2")
    assert events(ctl, "k", "--resume", message.split()[-1].rstrip(")"), "--limit", "1")[0]["value"] == "2"


def test_a_quiet_watch_ends_when_its_reader_exits(ctl):
    with watching(ctl, "k") as process:
        process.stdout.close()
        assert (process.wait(60), process.stderr.read()) == (1, "")


@pytest.mark.parametrize(
    ("arguments", "code"), [("k --prefix k", 2), ("--resume=", 2), ("--resume junk", 1), ("--start b --end a", 1)]
)
def test_bad_arguments(ctl, arguments, code):
    assert ctl("watch", *arguments.split(), exit_code=code).stdout == ""


def test_history_and_past_reads(ctl):
    first, _ = (ctl.json("put", "versioned", value)["revision"] for value in "ab")
    ctl("delete", "versioned")
    changes = ctl.json("history", "versioned")["changes"]
    assert [(one["type"], one.get("value")) for one in changes] == [("delete", None), ("put", "b"), ("put", "a")]
    assert ctl.json("history", "versioned", "--limit", "2") == {"changes": changes[:2], "more": True}
    assert ctl("history", "versioned").stdout.splitlines()[-1].split() == [str(first), "put", "1", "a"]
    assert ctl("get", "versioned", "--revision", str(first)).stdout == "a"
    assert "at revision" in ctl.error("get", "versioned", "--revision", str(changes[0]["mod_revision"]), exit_code=3)

"""The decorators' checks, and the storage of exceptions."""

import json
import math
import random
import subprocess
import urllib.error

import pytest

from kvstore.client import Conflict
from kvstore.runs.records import Failure
from kvstore.workflows import compensate, current, sleep, step, workflow
from kvstore.workflows.values import failures


async def function(x):
    return x


class Outer:
    class Nested(KeyError):
        pass


@pytest.mark.parametrize(
    ("mistake", "error", "text"),
    [
        (lambda: workflow(lambda: 1), TypeError, "async def"),
        (lambda: workflow("name"), TypeError, "by keyword"),
        (lambda: workflow(function, version="2"), ValueError, "version"),
        (lambda: workflow(function, cron="often"), ValueError, "cron"),
        (lambda: step(function, retries=-1), ValueError, "retries"),
        (lambda: step(function, timeout=0), ValueError, "timeout"),
        (lambda: step(function, backoff=math.nan), ValueError, "backoff"),
        (lambda: step(function, no_retry="KeyError"), TypeError, "no_retry"),
        (lambda: compensate(function, 1), TypeError, "@step"),
        (lambda: compensate(step(function)), TypeError, "'x'"),
        (lambda: step(function)(1).send(None), RuntimeError, "workflow code"),
        (lambda: sleep(1).send(None), RuntimeError, "workflow code"),
        (current, RuntimeError, "inside a workflow"),
    ],
)
def test_mistakes_are_explained(mistake, error, text):
    with pytest.raises(error, match=text):
        mistake()


@pytest.mark.parametrize(
    "error",
    [
        Outer.Nested("key"),
        FileNotFoundError(2, "missing", "file"),
        ValueError(object()),
        ValueError("\ud800" + "x" * 9_000),
        UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid"),
        json.JSONDecodeError("bad", "{", 1),
        subprocess.CalledProcessError(1, ("ls",)),
        urllib.error.URLError(OSError("refused")),
        Conflict("taken"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_exceptions_keep_their_class_and_message(error):
    failure = Failure.of(error)
    rebuilt = failures.rebuild(failures.store(error), failure)
    assert isinstance(rebuilt, type(error))
    assert (type(rebuilt).__name__, str(rebuilt)) == (failure.type, failure.message)


def test_damaged_exceptions_keep_their_name_and_message():
    rng, error = random.Random(0), FileNotFoundError(2, "missing", "file")
    for _ in range(300):
        data = bytearray(failures.store(error))
        data[rng.randrange(len(data))] = rng.randrange(256)
        rebuilt = failures.rebuild(bytes(data), Failure.of(error))
        assert (type(rebuilt).__name__, str(rebuilt)) == ("FileNotFoundError", str(error))

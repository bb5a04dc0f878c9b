"""Histories from a list of steps, and a workload's verdict on them."""

import random
from collections.abc import Iterable
from typing import Any

from jepsen.checker.history import Event, History, freeze, pair
from jepsen.workloads import WORKLOADS

MS = 1_000_000


def history(*steps: tuple[Any, ...]) -> History:
    """Build a history from steps of the form (process, type, f, key, value[, ms])."""
    return pair(_events(steps))


def _events(steps: Iterable[tuple[Any, ...]]) -> Iterable[Event]:
    for line, (process, kind, f, key, value, *ms) in enumerate(steps, start=1):
        time = (ms[0] if ms else line) * MS
        yield Event(line=line, process=process, type=kind, f=f, key=key, value=freeze(value), time=time)


def judge(name: str, *steps: tuple[Any, ...]) -> tuple[bool | None, list[str]]:
    judgement = WORKLOADS[name](random.Random(1)).judge(history(*steps))
    return judgement.valid, judgement.lines


def transaction(process: int, *steps: list[Any]) -> list[tuple[Any, ...]]:
    asked = [[f, key, None if f == "r" else value] for f, key, value in steps]
    return [(process, "invoke", "txn", None, asked), (process, "ok", "txn", None, list(steps))]

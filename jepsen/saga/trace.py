"""Checks that no completed step ran again, from a trace kept outside the store.

The lines are in real-time order:

    began PID ORDER STEP [KEY]   a worker entered the step's function, with this idempotency key
    committed ORDER STEP         a watch delivered the step's writes
    resumed PID                  a paused worker is about to continue

A step is known to be complete once its writes were seen, or a later step of its order began.

A worker can be paused between entering a step and writing its line. Its first line after the pause may therefore be
late, and is counted separately. Its steps share one thread, so no other line can be.
"""

import logging
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TextIO

STEPS = ("reserve", "charge", "request_approval", "ship", "refund", "release")


@dataclass
class Verdict:
    steps: int = 0
    repeats: int = 0  # further attempts of incomplete steps, which are allowed
    paused_on_entry: int = 0
    violations: list[str] = field(default_factory=list)


@contextmanager
def tracing(stream: TextIO) -> Iterator[None]:
    """Send the saga's log, which has a line for each step that begins, to `stream`."""
    log, handler = logging.getLogger("shop"), logging.StreamHandler(stream)
    handler.setFormatter(logging.Formatter("began %(process)d %(message)s"))
    level, propagate = log.level, log.propagate
    log.setLevel(logging.INFO)
    log.propagate = False
    log.addHandler(handler)
    try:
        yield
    finally:
        log.removeHandler(handler)
        log.setLevel(level)
        log.propagate = propagate


def check(lines: Iterable[str]) -> Verdict:
    verdict = Verdict()
    completed: dict[str, int] = {}  # by order: the steps before this position in STEPS must not begin
    keys: dict[tuple[str, str], list[str]] = {}
    resumed: set[str] = set()
    for number, line in enumerate(lines, 1):
        event, *words = line.split()
        if event == "resumed":
            resumed.update(words)
            continue
        worker = words.pop(0) if event == "began" else ""
        order, step, *key = words
        position, done = STEPS.index(step), completed.get(order, 0)
        completed[order] = max(done, position + (event == "committed"))
        if event == "committed":
            if (order, step) not in keys:
                verdict.violations.append(f"trace: {step} of {order} committed but never began (line {number})")
            continue
        if position < done and worker in resumed:
            verdict.paused_on_entry += 1
        elif position < done:
            verdict.violations.append(f"rerun: {step} of {order} began after it had completed (line {number})")
        elif (order, step) in keys:
            verdict.repeats += 1
        resumed.discard(worker)
        if keys.setdefault((order, step), key) != key:
            verdict.violations.append(f"key: {step} of {order} got another idempotency key (line {number})")
    verdict.steps = len(keys)
    return verdict

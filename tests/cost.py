"""Measures work in executed lines of Python, which, unlike seconds, is the same on every machine."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any


@contextmanager
def at_most_lines(limit: int) -> Iterator[None]:
    """Fail if the functions called in the block execute more than `limit` lines. Work done in C is not counted."""
    lines = 0

    def trace(frame: FrameType, event: str, argument: object) -> Any:
        nonlocal lines
        lines += event == "line"
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(previous)
    assert 0 < lines <= limit, f"executed {lines:,} lines; the limit is {limit:,}"

"""Shortens the interpreter's thread switch interval while a node runs, so that storage threads get the GIL quickly.

Invariant: when the last node of a process stops, the previous value is restored, unless the program has set its own
           in the meantime. Nodes may start and stop in any order and on any thread.
"""

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager

SWITCH_INTERVAL_MICROSECONDS = 200
"""Beside a busy loop a log commit of 0.9 ms took 12 ms at Python's default of 5 ms, and 1.0 ms with this."""

_lock = threading.Lock()
_users = 0
_previous = 0


@contextmanager
def short_switch_interval() -> Iterator[None]:
    global _users, _previous
    with _lock:
        if _users == 0:
            _previous = _get()
            _set(SWITCH_INTERVAL_MICROSECONDS)
        _users += 1
    try:
        yield
    finally:
        with _lock:
            _users -= 1
            if _users == 0 and _get() == SWITCH_INTERVAL_MICROSECONDS:
                _set(_previous)


def _get() -> int:
    return round(sys.getswitchinterval() * 1e6)


def _set(microseconds: int) -> None:
    sys.setswitchinterval((microseconds + 0.5) / 1e6)  # CPython truncates to whole microseconds

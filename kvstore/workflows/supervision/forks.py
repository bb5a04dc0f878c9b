"""Keeps the processes that steps fork from acting as the worker. The client closes its own connections in them.

A forked child inherits the signal handlers and the descriptor through which they wake the event loop. A signal for the
child, such as that of `multiprocessing.Pool.terminate`, would thus stop the parent and leave the child running.
"""

import os
import signal
import sys
import threading
import traceback
from collections.abc import Iterable
from contextlib import suppress
from typing import NoReturn

from kvstore.workflows.context import CURRENT

workers: set[object] = set()  # that are open in this process
_masks: dict[int, Iterable[int]] = {}  # of the threads that are forking


class Unforked:
    """Ends a forked child that leaves the block, which would otherwise go on to run the worker's code."""

    def __enter__(self) -> None:
        self._process = os.getpid()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self._process != os.getpid():
            _exit(error)


def _exit(error: BaseException | None) -> NoReturn:
    """As Python would end a program, but without the parent's exit handlers."""
    code = error.code if isinstance(error, SystemExit) else error and "".join(traceback.format_exception(error))
    with suppress(Exception):
        if not isinstance(code, int | None):
            sys.stderr.write(f"{code}\n")
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(code & 0xFF if isinstance(code, int) else int(code is not None))


def _before_fork() -> None:
    # Pools also fork from threads of their own. The application's forks on the main thread are left alone.
    if workers and (CURRENT.get() is not None or threading.current_thread() is not threading.main_thread()):
        # A signal must wait until the child has dropped the handlers.
        _masks[threading.get_ident()] = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())


def _unblock() -> None:
    if (mask := _masks.pop(threading.get_ident(), None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _in_child() -> None:
    workers.clear()
    try:
        if threading.get_ident() in _masks:
            signal.set_wakeup_fd(-1)
            for number in signal.valid_signals():
                if callable(signal.getsignal(number)):
                    signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    finally:
        _unblock()
        _masks.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_unblock, after_in_child=_in_child)

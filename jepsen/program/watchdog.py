"""Interrupts a program that blocks the loop, which no limit on virtual time can detect."""

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

CHECKS = 10  # a stall of the whole machine counts as only one
SIGNAL = signal.SIGURG  # ignored by default; test runners use SIGALRM for their own timeouts


class Blocked(KeyboardInterrupt):
    """Tasks and loops pass on only this kind of exception and SystemExit."""


@contextmanager
def watchdog(progress: Callable[[], int], seconds: float | None) -> Iterator[None]:
    """Raise Blocked if `progress()` stays the same for this many real seconds. Needs the main thread."""
    if seconds is None or threading.current_thread() is not threading.main_thread():
        yield
        return
    main, done = threading.get_ident(), threading.Event()

    def interrupt(*_: object) -> None:
        if not done.is_set():
            raise Blocked(f"the program blocked the event loop for {seconds:g} real seconds (block_limit)")

    def watch() -> None:
        seen, unchanged = progress(), 0
        while not done.wait(min(seconds / CHECKS, threading.TIMEOUT_MAX)):
            previous, seen = seen, progress()
            unchanged = unchanged % CHECKS + 1 if seen == previous else 0
            if unchanged == CHECKS:
                signal.pthread_kill(main, SIGNAL)

    previous = signal.signal(SIGNAL, interrupt)
    thread = threading.Thread(target=watch, name="simulation-watchdog", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
        signal.signal(SIGNAL, previous)

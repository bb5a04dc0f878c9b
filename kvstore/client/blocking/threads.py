"""Operating-system threads, also where gevent has replaced threads with greenlets.

asyncio allows one running loop per OS thread, so a loop cannot run in a greenlet. Callers that are greenlets must
still wait cooperatively. gevent is used only if the program has imported it.
"""

import atexit
import socket
import sys
import threading
from collections.abc import Callable
from typing import Any

from kvstore.base.unpatched import unpatched
from kvstore.client.forks import process_key

EXIT_SECONDS_MAX = 5.0

_exit_hooks: dict[Callable[[], None], tuple[int, int]] = {}  # one per loop thread under gevent, with its process


def thread_id() -> int:
    return int(unpatched("_thread", "get_ident")())


def _gevent() -> Any:
    """The gevent module if it has patched threads, otherwise None."""
    monkey = sys.modules.get("gevent.monkey")
    return sys.modules["gevent"] if monkey is not None and monkey.is_module_patched("threading") else None


def has_green_threads() -> bool:
    """Whether threads or sockets are patched. Such locks and sockets cannot be shared between OS threads."""
    return socket.socket.__module__ != "socket" or _gevent() is not None


def start_loop_thread(target: Callable[[], None], name: str, stop: Callable[[], None]) -> threading.Thread | None:
    """Start an OS thread that does not keep the program alive. `stop` makes `target` return. Under gevent there is no
    object to join."""
    gevent = _gevent()
    if gevent is None:
        thread = threading.Thread(target=target, name=name, daemon=True)
        thread.start()
        return thread
    running = unpatched("_thread", "allocate_lock")()
    running.acquire()

    def end() -> None:
        stop()
        running.acquire(timeout=EXIT_SECONDS_MAX)

    def run() -> None:
        _exit_hooks[end] = process_key()
        try:
            target()
        finally:
            gevent.get_hub().destroy(destroy_loop=True)  # patched sockets create one hub per thread
            del _exit_hooks[end]
            running.release()

    unpatched("_thread", "start_new_thread")(run, ())
    return None


@atexit.register  # at import, so that it runs after the program's own handlers
def _end_gevent_threads() -> None:
    """The process crashes if interpreter shutdown kills a thread that is running greenlets."""
    for end, process in _exit_hooks.copy().items():
        if process == process_key():
            end()


class Signal:
    """Set once by any thread; awaited and closed by the thread or greenlet that created it."""

    def __init__(self) -> None:
        self._unset = threading.Lock()  # cooperative under gevent, and then only touched by the creator's thread
        self._unset.acquire()
        self._watcher: Any = None
        if (gevent := _gevent()) is not None:
            self._guard = unpatched("_thread", "allocate_lock")()
            self._watcher = gevent.get_hub().loop.async_()
            self._watcher.start(self._unset.release)
        self._closed = False

    def set(self) -> None:
        if self._watcher is None:
            self._unset.release()
            return
        with self._guard:
            if not self._closed:
                self._watcher.send()

    def wait(self, seconds: float) -> bool:
        return self._unset.acquire(timeout=seconds)

    def close(self) -> None:
        if self._watcher is not None:
            with self._guard:
                self._closed = True
                self._watcher.close()

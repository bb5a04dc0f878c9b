"""Raises an exception in user code that holds an event loop's thread.

A signal interrupts blocking calls too, but Python handles signals only on the main thread. On any other thread the
exception arrives when Python code next runs.
"""

import ctypes
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from types import FrameType

from kvstore.workflows.engine.scheduler import Unloaded

SIGNAL: int | None = getattr(signal, "SIGURG", None)  # ignored by default, so a late one is harmless


class Interrupted(Unloaded):
    """Unwinds code that has blocked the event loop for too long."""

    def __init__(self) -> None:
        super().__init__("the code blocked the worker's event loop")


class Interrupter:
    """Create and `close` it on the thread to interrupt. `applies` confirms that the code is still running."""

    _main: tuple[Interrupter, ...] = ()  # those of the main thread, which share the signal

    def __init__(self, applies: Callable[[FrameType | None], bool]) -> None:
        self.thread = threading.get_ident()
        self._applies = applies
        on_main = threading.current_thread() is threading.main_thread()
        if SIGNAL is not None and on_main and signal.getsignal(SIGNAL) in (signal.SIG_DFL, _on_signal):
            signal.signal(SIGNAL, _on_signal)
            Interrupter._main += (self,)

    def interrupt(self) -> None:
        if SIGNAL is not None and self in self._main and signal.getsignal(SIGNAL) is _on_signal:
            signal.pthread_kill(self.thread, SIGNAL)
        elif self._applies(sys._current_frames().get(self.thread)):
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(self.thread), ctypes.py_object(Interrupted))

    def close(self) -> None:
        if SIGNAL is not None and self in self._main:
            Interrupter._main = tuple(one for one in self._main if one is not self)
            if not self._main and signal.getsignal(SIGNAL) is _on_signal:
                with suppress(ValueError):  # closed by a finalizer on another thread
                    signal.signal(SIGNAL, signal.SIG_DFL)


def _on_signal(number: int, frame: FrameType | None) -> None:
    if any(one._applies(frame) for one in Interrupter._main):
        raise Interrupted

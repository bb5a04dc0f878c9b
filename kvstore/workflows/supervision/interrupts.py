"""Raises an exception in user code that holds an event loop's thread.

A signal interrupts blocking calls too, but Python handles signals only on the main thread. On any other thread the
exception arrives when Python code next runs.
"""

from __future__ import annotations

import ctypes
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any

from kvstore.workflows.engine.scheduler import Unloaded

SIGNAL: int | None = getattr(signal, "SIGURG", None)  # ignored by default, so a late one is harmless

_stubborn: dict[int, list[FrameType]] = {}  # by thread: frames that have caught earlier interruptions


class Interrupted(Unloaded):
    """Unwinds code that has blocked the event loop for too long."""

    def __init__(self) -> None:
        super().__init__("the code blocked the worker's event loop")
        _trace()  # only the thread itself can turn tracing on, and it runs this constructor


class _Tracer:
    """Raises at a frame's next line. In an `except` clause, that is outside the `try` block."""

    def __call__(self, frame: FrameType, event: str, argument: object) -> Any:
        if event == "line":
            raise Unloaded
        return self

    def __del__(self) -> None:
        _trace()  # Python turns tracing off when a trace function raises, and then drops that function


def _trace() -> None:
    if frames := _stubborn.get(threading.get_ident()):
        sys.settrace(lambda *_: None)
        for frame in frames:
            if not isinstance(frame.f_trace, _Tracer):
                frame.f_trace = _Tracer()


def is_ctrl_c(error: BaseException) -> bool:
    """Whether the exception may come from the terminal. One that user code raised must not stop the loop."""
    return (
        isinstance(error, KeyboardInterrupt)
        and threading.current_thread() is threading.main_thread()
        and signal.getsignal(signal.SIGINT) is signal.default_int_handler
    )


class Interrupter:
    """Create, `reset` and `close` it on the thread to interrupt. `applies` confirms that the code is still running."""

    _main: tuple[Interrupter, ...] = ()  # those of the main thread, which share the signal

    def __init__(self, applies: Callable[[FrameType | None], bool]) -> None:
        self.thread = threading.get_ident()
        self._applies = applies
        self._previous_trace = sys.gettrace()
        on_main = threading.current_thread() is threading.main_thread()
        if SIGNAL is not None and on_main and signal.getsignal(SIGNAL) in (signal.SIG_DFL, _on_signal):
            signal.signal(SIGNAL, _on_signal)
            Interrupter._main += (self,)

    def interrupt(self, catching: list[FrameType]) -> None:
        """`catching` are frames whose handlers must not run. This also skips their cleanup, so it is a last resort."""
        if catching:
            _stubborn[self.thread] = [frame for frame in catching if not is_library(frame)]
        if SIGNAL is not None and self in self._main and signal.getsignal(SIGNAL) is _on_signal:
            signal.pthread_kill(self.thread, SIGNAL)
        elif self._applies(sys._current_frames().get(self.thread)):
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(self.thread), ctypes.py_object(Interrupted))

    def reset(self) -> None:
        if (frames := _stubborn.pop(self.thread, None)) is not None:
            sys.settrace(self._previous_trace)
            for frame in frames:
                frame.f_trace = None

    def close(self) -> None:
        self.reset()
        if SIGNAL is not None and self in self._main:
            Interrupter._main = tuple(one for one in self._main if one is not self)
            if not self._main and signal.getsignal(SIGNAL) is _on_signal:
                with suppress(ValueError):  # closed by a finalizer on another thread
                    signal.signal(SIGNAL, signal.SIG_DFL)


def _on_signal(number: int, frame: FrameType | None) -> None:
    if any(one._applies(frame) for one in Interrupter._main):
        raise Interrupted


def is_library(frame: FrameType) -> bool:
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    return package == "kvstore" or package in sys.stdlib_module_names

"""Makes threads that compute take turns, when so many of them compete for the GIL that the event loop starves.

Steps may begin to compute long after they were admitted, and Python cannot suspend a thread. Each round therefore gives
every step's thread a trace function that runs once. In it, a thread that has been computing waits for its turn.

Invariant: nothing is traced while the GIL is easy to get, and a thread that mostly waits is never held.
"""

from __future__ import annotations

import ctypes
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from types import FrameType
from typing import Any

from kvstore.workflows.context import CURRENT

TURNS = 4  # per round
FREE_SECONDS = 0.001  # of processor time per round, for threads that mostly wait
COMPUTING_SECONDS = 0.003  # beyond that, since the thread's last turn
QUIET_ROUNDS = 10  # with nobody waiting, before tracing ends
_LOCKING = frozenset({"logging", "importlib", "prometheus_client", "opentelemetry"})  # the loop may need their locks

_local = threading.local()


class Seat:
    """The thread of one attempt."""

    def __init__(self) -> None:
        self.abandoned = False
        self.used = 0.0
        self.trace: Any = None
        self.state = 0  # the address of the thread's state, on Python 3.11
        self.wakeup: threading.Event | None = None  # while it waits


class Turns:
    def __init__(self) -> None:
        self.crowded = False  # steps whose attempts are still wanted are waiting for turns
        self._seats: dict[int, Seat] = {}  # by thread
        self._waiting: deque[Seat] = deque()
        self._rounds_left = 0
        self._process = os.getpid()
        self._lock = threading.Lock()  # a seated thread cannot end while this is held

    def run(self, seat: Seat, function: Callable[[], Any]) -> Any:
        seat.used, seat.trace, seat.state = time.thread_time(), sys.gettrace(), _thread_state()
        _local.turns, self._seats[threading.get_ident()] = self, seat
        try:
            return function()
        finally:
            _local.turns, _local.trace = None, seat.trace
            with self._lock:
                del self._seats[threading.get_ident()]

    def round(self, *, starved: bool) -> None:
        """Call this about ten times a second, from one thread that is not the loop's."""
        if self._waiting or (starved and len(self._seats) > 2 * TURNS):
            self._rounds_left = QUIET_ROUNDS
        if not self._rounds_left:
            return
        self._rounds_left -= 1
        waiting = list(self._waiting)
        wanted, abandoned = [one for one in waiting if not one.abandoned], [one for one in waiting if one.abandoned]
        self.crowded = len(wanted) > TURNS
        with self._lock:
            _set_traps({thread: seat for thread, seat in self._seats.copy().items() if seat.wakeup is None})
        for seat in wanted[:TURNS] + abandoned[:1]:
            self._wake(seat)

    def close(self) -> None:
        """Call this from the thread of `round`, as its last call."""
        self._rounds_left = 0
        self.crowded = False
        while self._waiting:
            self._wake(self._waiting[0])

    def _wake(self, seat: Seat) -> None:
        self._waiting.remove(seat)
        if seat.wakeup is not None:
            seat.wakeup.set()

    def _take(self, seat: Seat) -> None:
        used = time.thread_time()
        seat.used = min(seat.used + FREE_SECONDS, used)
        if used - seat.used < COMPUTING_SECONDS or self._process != os.getpid() or _may_hold_lock(sys._getframe()):
            return
        seat.used = used
        context, seat.wakeup = CURRENT.get(), threading.Event()
        self._waiting.append(seat)
        if context is not None:
            context.progress.held = True
        while self._rounds_left and not seat.wakeup.wait(QUIET_ROUNDS):
            pass
        if context is not None:
            context.progress.held = False
        seat.wakeup = None


def _may_hold_lock(frame: FrameType | None) -> bool:
    while frame is not None:
        if str(frame.f_globals.get("__name__")).partition(".")[0] in _LOCKING:
            return True
        frame = frame.f_back
    return False


def _trap(*_: object) -> None:
    turns: Turns | None = getattr(_local, "turns", None)
    if turns is None or (seat := turns._seats.get(threading.get_ident())) is None:
        sys.settrace(getattr(_local, "trace", None) or _usual_trace[0])
    else:
        sys.settrace(seat.trace)
        turns._take(seat)


_usual_trace: list[Any] = [None]  # of threads that run no step

if sys.version_info >= (3, 12):

    def _thread_state() -> int:
        return 0

    def _line_trap(frame: FrameType, *_: object) -> None:
        frame.f_trace = None
        _trap()

    def _set_traps(seats: dict[int, Seat]) -> None:
        for thread, frame in sys._current_frames().items():
            if thread in seats and frame.f_trace is None:
                frame.f_trace = _line_trap  # for a loop that calls nothing
        _usual_trace[0] = threading.gettrace()
        threading.settrace_all_threads(_trap)
        threading.settrace(_usual_trace[0])

else:  # only the C API can trace another thread
    _POINTER = ctypes.c_void_p
    _TraceFunction = ctypes.PYFUNCTYPE(ctypes.c_int, _POINTER, _POINTER, ctypes.c_int, _POINTER)
    _thread_state = ctypes.PYFUNCTYPE(_POINTER)(("PyThreadState_Get", ctypes.pythonapi))
    _set_trace = ctypes.PYFUNCTYPE(ctypes.c_int, _POINTER, _TraceFunction, _POINTER)(
        ("_PyEval_SetTrace", ctypes.pythonapi)
    )

    def _on_event(*_: object) -> int:
        _trap()
        return 0

    _c_trap = _TraceFunction(_on_event)

    def _set_traps(seats: dict[int, Seat]) -> None:
        for seat in seats.values():
            _set_trace(seat.state, _c_trap, None)

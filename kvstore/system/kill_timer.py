"""A deadline at which Linux kills this process. It needs no thread, and no signal that an application might use."""

import ctypes
import signal
import sys
import time


class _Event(ctypes.Structure):
    """struct sigevent. Its zeros ask for a plain signal."""

    _fields_ = (("value", ctypes.c_void_p), ("signal", ctypes.c_int), ("rest", ctypes.c_char * 64))


class KillTimer:
    """Does nothing where the C library has no such timers. A forked child does not inherit it."""

    def __init__(self) -> None:
        self._timer = ctypes.c_void_p()
        self._set = None
        if sys.platform == "linux" and hasattr(library := ctypes.CDLL(None), "timer_create"):
            event = _Event(signal=signal.SIGKILL)
            if library.timer_create(time.CLOCK_MONOTONIC, ctypes.byref(event), ctypes.byref(self._timer)) == 0:
                self._set = library.timer_settime

    def set(self, seconds: float) -> None:
        """Replace the deadline. 0 means never."""
        if self._set is not None:
            self._set(self._timer, 0, (ctypes.c_long * 4)(0, 0, int(seconds), int(seconds % 1 * 1e9)), None)

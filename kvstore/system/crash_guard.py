"""Makes a crash or an endless loop in native code leave a trace, and ends a process that loops.

The limit counts CPU time, so neither a paused process nor a hung disk reaches it. The kernel enforces it, because a
thread that loops in native code may hold the GIL.

Invariant: there is one CrashGuard per process, made by cli/server/serve. Embedded nodes leave signals to their program.
"""

import asyncio
import faulthandler
import os
import signal

SERVING_CPU_SECONDS = 30.0  # without a turn of the event loop
STARTING_CPU_SECONDS = 900.0  # opening and closing the stores block the loop, for longer the more they hold
RENEW_SECONDS = 1.0


class CrashGuard:
    def __init__(self) -> None:
        self._descriptor: int | None = None
        self._limit = 0.0
        self._handle: asyncio.TimerHandle | None = None

    def report_to(self, descriptor: int) -> None:
        """Write the stack traces to this file if the process dies of a fatal signal, or reaches the limit."""
        previous, self._descriptor = self._descriptor, os.dup(descriptor)
        faulthandler.enable(self._descriptor)
        faulthandler.register(signal.SIGVTALRM, self._descriptor, chain=True)  # the default action ends the process
        if previous is not None:
            os.close(previous)

    def limit(self, cpu_seconds: float) -> None:
        """End the process once it uses this much CPU time without a turn of the running loop. 0 means never."""
        self._limit = cpu_seconds
        if self._handle is not None:
            self._handle.cancel()
        self._renew()

    def _renew(self) -> None:
        signal.setitimer(signal.ITIMER_VIRTUAL, self._limit)
        if self._limit:
            self._handle = asyncio.get_running_loop().call_later(RENEW_SECONDS, self._renew)

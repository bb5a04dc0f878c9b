"""The two processes between `kvctl lock` and its command. Runs as a script, with only the standard library.

    kvctl           holds the lock, and sends orders: deadlines, signals, and the loss of the lock
      relay         stays in kvctl's process group, to see which signals the whole group got; passes the orders on
        guard       in its own session, so that it outlives a stop or kill of that group; adopts the job's orphans
          command   in kvctl's process group and session, as if the shell had started it

The job is the command and all its descendants. Relay and guard block every signal that they do not need.

Invariant: the job is killed at the last deadline that kvctl sent, whatever has become of kvctl.
Invariant: the report pipe closes only when the job has ended. If relay or guard is killed, the other ends the job.
"""

import ctypes
import errno
import math
import os
import select
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe, wait
from typing import NamedTuple, NoReturn

PR_SET_PDEATHSIG, PR_SET_CHILD_SUBREAPER = 1, 36
POLL_SECONDS = 0.5  # timers stop while the machine is suspended, and deadlines do not
KILL_POLL_SECONDS = 0.02
LINGER_SECONDS = 1.0  # after the command's exit, until the guard reports the remaining processes


class JobSpec(NamedTuple):
    command: list[bytes]
    environment: dict[bytes, bytes]
    blocked: set[int]  # the signal mask that kvctl inherited
    kill_after: float
    notice: float  # seconds between SIGTERM and a deadline
    leave_children: bool


def now() -> float:
    """Seconds on a clock that all processes share, and that includes suspended time."""
    clock = getattr(time, "CLOCK_BOOTTIME", None) or getattr(time, "CLOCK_MONOTONIC", None)
    return time.monotonic() if clock is None else time.clock_gettime(clock)


def send(pipe: Connection, *message: object) -> None:
    with suppress(BrokenPipeError):  # the reader's death is noticed where its own pipe closes
        pipe.send(message)


def _prctl(option: int, value: int) -> bool:
    try:
        return not ctypes.CDLL(None).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0)))
    except AttributeError:  # not Linux
        return False


class Descendants:
    """This process's descendants. On Linux it adopts their orphans. Elsewhere it remembers those that it has seen."""

    def __init__(self) -> None:
        self._adopts = _prctl(PR_SET_CHILD_SUBREAPER, 1)
        self._remembered: list[int] = []
        self.exits: dict[int, int] = {}  # from the latest `reap`

    def find(self) -> list[int]:
        """Parents come first, so that a script is signalled before it can react to its child's death."""
        parents = _parents()
        children: dict[int, list[int]] = {}
        for pid, parent in parents.items():
            children.setdefault(parent, []).append(pid)
        found = [os.getpid(), *(pid for pid in self._remembered if pid in parents)]
        for pid in found:
            found += [child for child in children.pop(pid, ()) if child not in self._remembered]
        self._remembered = [] if self._adopts else found[1:]
        return found[1:]

    def signal(self, number: int, except_group: int | None = None) -> None:
        for pid in self.find():
            with suppress(ProcessLookupError, PermissionError):
                if except_group is None or os.getpgid(pid) != except_group:
                    os.kill(pid, number)

    def reap(self) -> bool:
        """Collect the children that have ended, and return whether any descendant is left."""
        self.exits = {}
        remembered = bool(self._remembered and self.find())
        try:
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                self.exits[ended[0]] = os.waitstatus_to_exitcode(ended[1])
        except ChildProcessError:
            return remembered
        return True

    def kill(self) -> None:
        while self.reap():  # a process may have forked since the last round
            self.signal(signal.SIGKILL)
            select.select([], [], [], KILL_POLL_SECONDS)


def _parents() -> dict[int, int]:
    if not os.path.exists("/proc/self/stat"):
        with subprocess.Popen(["/bin/ps", "-A", "-o", "pid=", "-o", "ppid="], stdout=subprocess.PIPE) as ps:
            rows = map(bytes.split, ps.communicate()[0].splitlines())
        return {int(pid): int(parent) for pid, parent in rows if int(pid) != ps.pid}
    parents = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb") as stat:
            parents[int(name)] = int(stat.read().rpartition(b")")[2].split()[1])
    return parents


class Guard:
    def __init__(self, plan: JobSpec, orders: Connection, reports: Connection) -> None:
        self._plan, self._orders, self._reports = plan, orders, reports
        self._job = Descendants()
        self._group = os.getpgrp()
        self._deadline = self._kill_at = self._linger_at = math.inf
        self._lingering = self._exited = False
        gate, self._gate = os.pipe()
        self._command = os.fork()
        if not self._command:
            os.close(self._gate)
            _execute(plan, gate, reports)
        os.setsid()

    def run(self) -> None:
        woken, wake = os.pipe()
        os.set_blocking(wake, False)
        signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCHLD})
        send(self._orders, "ready")
        while self._running() and now() < self._kill_at:
            due = self._kill_at if self._stopping else min(self._deadline - self._plan.notice, self._linger_at)
            sources: list[Connection | int] = [woken] if self._orders.closed else [woken, self._orders]
            if woken in wait(sources, min(max(due - now(), 0), POLL_SECONDS)):
                os.read(woken, 4096)
            self._obey()
        if self._stopping:
            self._job.kill()

    @property
    def _stopping(self) -> bool:
        return self._kill_at < math.inf

    def _running(self) -> bool:
        left = self._job.reap()
        if not self._exited and self._command in self._job.exits:
            self._exited, self._linger_at = True, now() + LINGER_SECONDS
            send(self._reports, "exited", self._job.exits[self._command])
        if left and now() >= self._linger_at:
            self._lingering, self._linger_at = True, math.inf
            send(self._reports, "lingering", self._job.find())
        return left and not (self._exited and self._plan.leave_children and not self._stopping)

    def _obey(self) -> None:
        lost = False
        try:
            while not self._orders.closed and self._orders.poll():
                match self._orders.recv():
                    case ("deadline", deadline):
                        self._deadline = deadline
                    case ("signal", number, to_group):
                        self._forward(number, to_group)
                    case ("lost",):
                        lost = True
        except EOFError, OSError:
            self._orders.close()
        if self._orders.closed or now() >= self._deadline - self._plan.notice:
            self._stop(min(self._deadline, now() + self._plan.kill_after))
        elif lost:  # someone broke the lock, so the deadline protects nothing
            self._stop(now() + self._plan.kill_after)
        elif self._gate >= 0 and self._deadline < math.inf:
            with suppress(BrokenPipeError):
                os.write(self._gate, b".")
            self._close_gate()

    def _close_gate(self) -> None:
        if self._gate >= 0:
            os.close(self._gate)
            self._gate = -1

    def _stop(self, kill_at: float) -> None:
        if not self._stopping:
            self._kill_at = kill_at
            self._close_gate()
            send(self._reports, "stopped", None)
            if now() < kill_at:
                self._job.signal(signal.SIGTERM)

    def _forward(self, number: int, to_group: bool) -> None:
        if self._lingering and number == signal.SIGINT:  # a script's background jobs ignore SIGINT
            self._job.signal(signal.SIGTERM)
        elif not to_group:
            self._job.signal(number)
        elif number == signal.SIGTERM and not _take_pending(number):  # systemd signals every process, this one too
            # A process leaves the group to avoid the terminal's signals, not a request to end the job.
            self._job.signal(number, except_group=self._group)


def _execute(plan: JobSpec, gate: int, reports: Connection) -> NoReturn:
    """Become the command, once the guard is out of the process group and has a deadline."""
    try:
        _prctl(PR_SET_PDEATHSIG, signal.SIGKILL)  # in case relay and guard are killed together
        if os.read(gate, 1):
            for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these
                signal.signal(number, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_SETMASK, plan.blocked)
            try:
                os.execvpe(plan.command[0], plan.command, plan.environment)
            except OSError as error:
                if error.errno != errno.ENOEXEC or not (script := shutil.which(plan.command[0])):
                    raise
                os.execve("/bin/sh", [b"sh", script, *plan.command[1:]], plan.environment)  # as execvp(3) does
    except (OSError, ValueError) as error:  # ValueError: an empty name
        send(reports, "failed", getattr(error, "errno", errno.ENOENT))
    finally:
        os._exit(1)


def _take_pending(number: int) -> bool:
    return number in signal.sigpending() and signal.sigwait({number}) == number


def _relay(orders: Connection, guard: Connection) -> None:
    """Pass orders on until kvctl or the guard has gone."""
    with suppress(EOFError, OSError), guard:
        guard.recv()
        for number in signal.sigpending():  # these came before the command existed
            _take_pending(number)
        while guard not in wait([orders, guard]):
            order = orders.recv()
            guard.send((*order, _take_pending(order[1])) if order[0] == "signal" else order)


def main() -> None:
    orders, reports = Connection(int(sys.argv[1])), Connection(int(sys.argv[2]))
    for pipe in (orders, reports):
        os.set_inheritable(pipe.fileno(), False)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it is ignored, children leave no exit status
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        plan = JobSpec(*orders.recv())
    except EOFError, OSError:
        return
    job = Descendants()
    relay_end, guard_end = Pipe()
    if not (guard := os.fork()):
        orders.close()
        relay_end.close()
        Guard(plan, guard_end, reports).run()
        os._exit(0)
    guard_end.close()
    _relay(orders, relay_end)
    if os.waitpid(guard, 0)[1]:
        job.kill()
        send(reports, "broken", None)
    os._exit(0)


if __name__ == "__main__":
    main()

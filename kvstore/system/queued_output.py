"""Output that never makes its writer wait: a thread passes it on from a bounded queue.

Invariant: a full queue drops its oldest lines, so a process's last words survive. Every dropped line is counted, and
           reported where the gap is once the output flows again.
Invariant: lines are passed on whole and in order, at most BATCH_BYTES at a time unless one write is larger. Processes
           that share a pipe therefore do not split each other's lines.
Invariant: a reader that has stopped delays the exit by seconds at most.

Native code that writes to a descriptor itself still waits, except after `limit_native_waits`.
"""

import atexit
import io
import os
import selectors
import socket
import stat
import struct
import sys
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Literal, NoReturn

QUEUE_BYTES_MAX = 1 << 20  # several thousand lines
BATCH_BYTES = 4_096  # what a pipe takes atomically
PATIENCE_SECONDS = 1.0  # at the end, for all that is queued
LAST_BYTES, LAST_SECONDS = 16_384, 2.0  # and then for the last lines alone
NATIVE_SECONDS = 1  # for a direct write to a socket

_open: list[QueuedOutput] = []


def plain_notice(lines: int) -> str:
    return f"{lines:,} line{'' if lines == 1 else 's'} dropped, because the log was not read or could not be written"


class QueuedOutput:
    def __init__(self, send: Callable[[bytes], None], on_drop: Callable[[bytes], None] = lambda _: None) -> None:
        """`send` may block, and raise OSError. `on_drop` gets what is dropped, on any thread, and must not block."""
        self.notice: Callable[[int], str] | None = plain_notice  # the line that stands for dropped ones
        self.dropped = 0  # lines
        self.error: OSError | None = None  # of the last `send`
        self._send = send
        self._on_drop = on_drop
        self._reported = 0
        self._queue: deque[bytes] = deque()
        self._bytes = 0
        self._sending = b""
        self._closed = False
        self._changed = threading.Condition()  # reentrant, because signal handlers and finalizers log too
        self._pid: int | None = os.getpid()  # of the process that has the thread
        try:
            threading.Thread(target=self._run, name="output", daemon=True).start()
        except RuntimeError:  # the process must still be able to say that it is out of threads
            self._pid = None
        _open.append(self)

    def put(self, data: bytes) -> None:
        if self._pid != os.getpid():  # a forked child may have inherited the lock in any state
            self._pass_on(data)
        elif not sys.is_finalizing():  # otherwise the thread has stopped, perhaps with the lock
            with self._changed:
                self._queue.append(data)
                self._bytes += len(data)
                self._trim(QUEUE_BYTES_MAX)
                self._changed.notify_all()
                if self._closed:
                    self._drop_all()

    def drain(self) -> bool:
        """Wait briefly until everything has been passed on, and return whether it was."""
        if self._pid != os.getpid():
            return True
        with self._changed:
            if not self._changed.wait_for(self._is_idle, PATIENCE_SECONDS):
                self._trim(LAST_BYTES)
            return self._changed.wait_for(self._is_idle, LAST_SECONDS)

    def close(self) -> None:
        """Drain, and drop the rest. That includes a write in progress, which may still succeed."""
        with suppress(ValueError):
            _open.remove(self)
        if self._pid != os.getpid():
            return
        with self._changed:
            if not self.drain() and self._sending:
                self._drop(self._sending)
            self._closed = True
            self._drop_all()
            self._changed.notify_all()

    def _is_idle(self) -> bool:
        return not (self._queue or self._sending)

    def _take(self) -> bytes:
        data = self._queue.popleft()
        self._bytes -= len(data)
        return data

    def _trim(self, bytes_max: int) -> None:
        while self._bytes > bytes_max and len(self._queue) > 1:
            self._drop(self._take())

    def _drop_all(self) -> None:
        while self._queue:
            self._drop(self._take())

    def _drop(self, data: bytes) -> None:
        self.dropped += data.count(b"\n") or 1
        self._on_drop(data)

    def _run(self) -> None:
        while True:
            with self._changed:
                self._sending = b""
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._queue or self._closed)
                if self._closed:
                    return
                self._sending = self._take()
                while self._queue and len(self._sending) + len(self._queue[0]) <= BATCH_BYTES:
                    self._sending += self._take()
                dropped = self.dropped
            if dropped > self._reported and self.notice is not None:
                with suppress(OSError):
                    self._send(f"{self.notice(dropped - self._reported)}\n".encode())
                    self._reported = dropped
            if not self._pass_on(self._sending):
                with self._changed:
                    self._drop(self._sending)

    def _pass_on(self, data: bytes) -> bool:
        try:
            self._send(data)
        except OSError as error:
            self.error = error
        else:
            self.error = None
        return self.error is None


def write_all(descriptor: int, data: bytes) -> None:
    """Blocks, even if the descriptor does not."""
    while data:
        try:
            data = data[os.write(descriptor, data) :]
        except BlockingIOError:
            with selectors.DefaultSelector() as selector:
                selector.register(descriptor, selectors.EVENT_WRITE)
                selector.select()


class _Stream(io.RawIOBase):
    def __init__(self, descriptor: int, name: str) -> None:
        self.name = name
        self.output = QueuedOutput(partial(write_all, descriptor))
        self._descriptor = descriptor

    def write(self, data: Any) -> int:
        if data := bytes(data):
            self.output.put(data)
        return len(data)

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)


_standard: dict[str, QueuedOutput] = {}


def queue_stream(name: Literal["stdout", "stderr"]) -> QueuedOutput | None:
    """Queue a standard stream for the rest of the process, so that exit handlers and tracebacks do not wait either.

    Returns None if the stream was replaced, as by a program that runs a command in its own process.
    """
    stream = getattr(sys, name)
    if name not in _standard and stream is getattr(sys, f"__{name}__"):
        stream.flush()
        raw = _Stream(stream.fileno(), stream.name)
        setattr(sys, name, io.TextIOWrapper(raw, stream.encoding, "backslashreplace", line_buffering=True))
        _standard[name] = raw.output
    return _standard.get(name)


def limit_native_waits(descriptor: int) -> None:
    """Make a direct write to a full pipe or socket fail, or LMDB would never get from its last message to its abort.

    O_NONBLOCK would reach every process that shares the pipe, so the pipe is reopened, as only Linux allows.
    """
    with suppress(OSError):
        mode = os.fstat(descriptor).st_mode
        if stat.S_ISFIFO(mode):
            own = os.open(f"/proc/self/fd/{descriptor}", os.O_WRONLY | os.O_NONBLOCK)
            os.dup2(own, descriptor)
            os.close(own)
        elif stat.S_ISSOCK(mode):  # as under systemd
            with socket.socket(fileno=os.dup(descriptor)) as shared:
                shared.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("ll", NATIVE_SECONDS, 0))


def dropped_lines() -> int:
    """Of the standard streams."""
    return sum(output.dropped for output in _standard.values())


@atexit.register
def _finish() -> None:
    """The standard streams come last, because the other outputs report their losses there."""
    for stream in (sys.stdout, sys.stderr) if _standard else ():
        with suppress(OSError, ValueError):
            stream.flush()
    for output in [one for one in _open if one not in _standard.values()]:
        output.close()
    for output in _standard.values():
        output.drain()


def exit_now(code: int) -> NoReturn:
    """`os._exit`, after the queued lines."""
    try:
        _finish()
    finally:
        os._exit(code)

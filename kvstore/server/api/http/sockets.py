"""Socket operations that asyncio transports lack, each with a portable fallback."""

import asyncio
import contextlib
import socket as sockets
import struct
import sys
from array import array
from socket import IPPROTO_TCP, SO_KEEPALIVE, SO_LINGER, SOL_SOCKET
from socket import socket as Socket

if sys.platform == "linux":  # not on first use: loading them takes a file descriptor, which may be what is lacking
    import fcntl
    import termios

VANISHED_SECONDS = 40  # longer than a client may pause its reading, because the user timeout ends that too
_VANISHING_OPTIONS = {
    "TCP_KEEPIDLE": VANISHED_SECONDS // 2,
    "TCP_KEEPINTVL": VANISHED_SECONDS // 8,
    "TCP_USER_TIMEOUT": VANISHED_SECONDS * 1_000,
}


def waiting_bytes(transport: asyncio.Transport) -> int:
    """Bytes written but not yet delivered: the transport's buffer and, on Linux, the kernel's."""
    in_kernel = array("i", (0,))
    socket = transport.get_extra_info("socket")
    if sys.platform == "linux" and socket is not None and socket.fileno() >= 0:
        with contextlib.suppress(OSError):
            fcntl.ioctl(socket.fileno(), termios.TIOCOUTQ, in_kernel)
    return transport.get_write_buffer_size() + in_kernel[0]


def undelivered_bytes(transport: asyncio.Transport | None) -> int:
    """`waiting_bytes`, of a connection that may have ended."""
    return 0 if transport is None or transport.is_closing() else waiting_bytes(transport)


def reset(transport: asyncio.Transport) -> None:
    """Close the connection and discard unsent data; after a plain close the kernel could keep megabytes."""
    with contextlib.suppress(OSError, AttributeError):  # the latter from an asyncio TLS transport closed twice
        if (socket := transport.get_extra_info("socket")) is not None:
            socket.setsockopt(SOL_SOCKET, SO_LINGER, struct.pack("ii", 1, 0))
    transport.abort()


def stop_sending(transport: asyncio.Transport) -> None:
    """Begin to close a connection whose client may still be sending. The caller discards input, and closes it later.

    Closing a socket with unread input resets the connection, which can destroy the last output before it is read.
    """
    with contextlib.suppress(OSError):
        transport.resume_reading()
        if transport.can_write_eof():  # TLS cannot
            transport.write_eof()


def keep_alive(listener: Socket) -> None:
    """Have the kernel close a connection VANISHED_SECONDS after the other host has vanished, which frees its slot.

    Accepted sockets inherit the options. Probes cover an idle connection, and the user timeout one with unacknowledged
    output, which would otherwise be repeated for a quarter of an hour.
    """
    with contextlib.suppress(OSError):
        listener.setsockopt(SOL_SOCKET, SO_KEEPALIVE, 1)
        for name, value in _VANISHING_OPTIONS.items():
            if hasattr(sockets, name):
                listener.setsockopt(IPPROTO_TCP, getattr(sockets, name), value)

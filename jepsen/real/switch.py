"""Connects real nodes through loopback proxies, without root.

Each node advertises the address of its proxy. The sender of a TCP connection is identified by the process that owns the
socket, and that of a datagram by its source address. Traffic is thus assigned to a directed link that can be cut,
delayed or made lossy. Clients are the source CLIENT.

Invariant: a node's address refuses connections while its process is down.
Invariant: TCP data sent over a cut link is delivered after healing; datagrams are dropped.
Invariant: buffers are bounded per connection and per link. When one is full, the proxy stops reading from the sender.
"""

import asyncio
import contextlib
import os
import random
import socket
import struct
from collections import deque
from dataclasses import dataclass, field
from functools import partial

from jepsen.real.links import CLIENT, PORT, Link, Network

KNOWN_AS = 100
"""The offset from a node's listen address to its advertised address."""
BACKLOG = 1_024
READ_BYTES = 64 * 1024
HELD_BYTES_MAX = 1 << 20
DATAGRAMS_HELD_MAX = 4_096
RESEND_SECONDS = 0.2
"""The delay that a lost segment adds to a TCP connection: the minimum retransmission timeout."""


@dataclass(slots=True)
class Port:
    """A node's addresses and sockets. `pid` is None while the node is not running."""

    name: str
    listens: tuple[str, int]
    known_as: tuple[str, int]
    pid: int | None = None
    listeners: list[socket.socket] = field(default_factory=list)
    datagrams: asyncio.DatagramTransport | None = None


@dataclass(slots=True)
class _Flow:
    """One direction of a connection. `changed` wakes both ends when data arrives or buffer space is freed."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    source: str
    target: str
    held: deque[tuple[float, bytes]] = field(default_factory=deque)  # (loop time when due, data)
    held_bytes: int = 0
    changed: asyncio.Event = field(default_factory=asyncio.Event)


class Switch(Network):
    """A proxy network on a random loopback subnet, with two addresses per node."""

    def __init__(self, rng: random.Random) -> None:
        super().__init__()
        self._rng = rng
        self._net = f"127.{rng.randrange(16, 250)}.{rng.randrange(1, 250)}"
        self._ports: dict[str, Port] = {}
        self._by_listener: dict[tuple[str, int], str] = {}
        self._changed = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
        self._sockets = _Sockets()
        self._datagrams_held = 0
        self.datagrams_dropped = 0

    def addresses(self, number: int) -> tuple[str, str]:
        assert number < KNOWN_AS, "no loopback addresses left"
        return f"{self._net}.{number}:{PORT}", f"{self._net}.{number + KNOWN_AS}:{PORT}"

    async def changed(self) -> None:
        event, self._changed = self._changed, asyncio.Event()
        event.set()

    # -- nodes

    async def start(self) -> None:
        """Do nothing: each node gets its own listener."""

    async def add(self, name: str, *, listens: tuple[str, int], known_as: tuple[str, int]) -> None:
        port = Port(name, listens, known_as)
        self._ports[name] = port
        self._by_listener[listens] = name
        loop = asyncio.get_running_loop()
        transport, _ = await loop.create_datagram_endpoint(lambda: _Datagrams(self, port), local_addr=known_as)
        port.datagrams = transport

    async def open(self, name: str, pid: int) -> None:
        """Called when the node's process has started."""
        port = self._ports[name]
        assert not port.listeners, f"{name} is open already"
        port.pid = pid
        host, number = port.known_as
        for near, far in ((number, port.listens[1]), *((one, one) for one in self.more_ports)):
            port.listeners.append(listener := socket.create_server((host, near), backlog=BACKLOG))
            listener.setblocking(False)
            asyncio.get_running_loop().add_reader(listener, self._accept, listener, port, far)

    def shut(self, name: str) -> None:
        """Reset and refuse connections to a node whose process has exited."""
        port = self._ports[name]
        port.pid = None
        while port.listeners:
            asyncio.get_running_loop().remove_reader(listener := port.listeners.pop())
            listener.close()

    async def close(self) -> None:
        for name, port in self._ports.items():
            self.shut(name)
            if port.datagrams is not None:
                port.datagrams.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._sockets.close()

    # -- TCP

    def _accept(self, listener: socket.socket, port: Port, far: int) -> None:
        """An asyncio server would leak a connection that it has accepted just before it is closed."""
        for _ in range(BACKLOG):
            try:
                near, peer = listener.accept()
            except BlockingIOError, ConnectionAbortedError:
                return
            self._tasks.add(task := asyncio.create_task(self._connect(near, peer, port, far)))
            task.add_done_callback(partial(self._forget, near))

    def _forget(self, near: socket.socket, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        near.close()  # the task may have been cancelled before it began

    async def _connect(self, near: socket.socket, peer: tuple[str, int], port: Port, far: int) -> None:
        reader, writer = await asyncio.open_connection(sock=near)
        _prepare(writer)
        try:
            source = self._owner(peer, writer.get_extra_info("sockname"))
            far_reader, far_writer = await asyncio.open_connection(port.listens[0], far)
            _prepare(far_writer)
            try:
                await self._carry(
                    _Flow(reader, far_writer, source, port.name), _Flow(far_reader, writer, port.name, source)
                )
            finally:
                far_writer.transport.abort()
        except OSError, asyncio.CancelledError:
            pass  # one side is gone or the switch is closing; both ends are closed either way
        finally:
            writer.transport.abort()

    async def _carry(self, *flows: _Flow) -> None:
        """Forward data until either direction ends. Nodes and clients never half-close."""
        tasks = [asyncio.create_task(work) for flow in flows for work in (self._receive(flow), self._deliver(flow))]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            for result in await asyncio.gather(*tasks, return_exceptions=True):
                if isinstance(result, BaseException) and not isinstance(result, OSError | asyncio.CancelledError):
                    raise result

    def _owner(self, peer: tuple[str, int], here: tuple[str, int]) -> str:
        """The node whose process is at the other end of a connection from `peer` to `here`."""
        inode = self._sockets.inode(peer, here)
        for name, port in self._ports.items():
            if inode is not None and port.pid is not None and _holds(port.pid, inode):
                return name
        return CLIENT

    async def _receive(self, flow: _Flow) -> None:
        loop = asyncio.get_running_loop()
        while data := await flow.reader.read(READ_BYTES):
            due = loop.time() + self._seconds_on(self.link(flow.source, flow.target))
            flow.held.append((max(due, flow.held[-1][0]) if flow.held else due, data))
            flow.held_bytes += len(data)
            flow.changed.set()
            while flow.held_bytes > HELD_BYTES_MAX:
                flow.changed.clear()
                await flow.changed.wait()

    async def _deliver(self, flow: _Flow) -> None:
        loop = asyncio.get_running_loop()
        while True:
            while not flow.held:
                flow.changed.clear()
                await flow.changed.wait()
            due = flow.held[0][0]
            if due > loop.time():
                await asyncio.sleep(due - loop.time())
            while self.link(flow.source, flow.target).cut:
                await self._changed.wait()
            _, data = flow.held.popleft()
            flow.held_bytes -= len(data)
            flow.changed.set()
            if flow.writer.is_closing():
                return
            flow.writer.write(data)
            await flow.writer.drain()

    def _seconds_on(self, link: Link) -> float:
        seconds = link.delay + link.jitter * self._rng.uniform(-1, 1)
        while link.loss and self._rng.random() < link.loss:
            seconds += RESEND_SECONDS
        return max(seconds, 0.0)

    # -- UDP

    def datagram(self, port: Port, data: bytes, sender: tuple[str, int]) -> None:
        """Forward a datagram from the node that listens at `sender` to the node of `port`."""
        source = self._by_listener.get(sender)
        if source is None:
            return
        link = self.link(source, port.name)
        if link.cut or (link.loss and self._rng.random() < link.loss) or self._datagrams_held >= DATAGRAMS_HELD_MAX:
            self.datagrams_dropped += 1
            return
        for _ in range(2 if self._rng.random() < link.doubled else 1):
            seconds = link.delay + link.jitter * self._rng.uniform(-1, 1)
            if seconds <= 0:
                self._send(source, port, data)
            else:
                self._datagrams_held += 1
                asyncio.get_running_loop().call_later(seconds, self._send_held, source, port, data)

    def _send_held(self, source: str, port: Port, data: bytes) -> None:
        self._datagrams_held -= 1
        self._send(source, port, data)

    def _send(self, source: str, port: Port, data: bytes) -> None:
        """Send from the sender's advertised address, so that replies also pass through the switch."""
        transport = self._ports[source].datagrams
        if transport is not None and not transport.is_closing():
            transport.sendto(data, port.listens)


class _Datagrams(asyncio.DatagramProtocol):
    def __init__(self, switch: Switch, port: Port) -> None:
        self._switch = switch
        self._port = port

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        self._switch.datagram(self._port, data, addr)

    def error_received(self, exc: Exception) -> None:
        """Ignore the error, which means that the target node is not running."""


def _prepare(writer: asyncio.StreamWriter) -> None:
    """Set TCP_NODELAY, and make an abort send a reset: a dead peer does not close its connections gracefully."""
    sock: socket.socket = writer.get_extra_info("socket")
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


class _Sockets:
    """Looks up the socket at the other end of a local connection through netlink (sock_diag(7)).

    This takes one request, whereas /proc/net/tcp would have to be read in full, with thousands of closed connections.
    """

    _REQUEST = struct.Struct("=IHHII BBBxI HH16s16sI8s")
    _ANY = b"\xff" * 8
    _INODE_AT = 16 + 68  # after the netlink header, in struct inet_diag_msg
    _BY_FAMILY = 20
    _NETLINK_SOCK_DIAG = 4
    _ALL_STATES = 0xFFFF_FFFF

    def __init__(self) -> None:
        self._netlink = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, self._NETLINK_SOCK_DIAG)
        self._netlink.settimeout(1.0)

    def inode(self, source: tuple[str, int], target: tuple[str, int]) -> int | None:
        """Return the inode of the socket bound to `source` and connected to `target`, or None if it is gone."""
        source_port, target_port = (socket.htons(port) for port in (source[1], target[1]))
        request = self._REQUEST.pack(
            self._REQUEST.size, self._BY_FAMILY, 1, 0, 0,  # length, type, NLM_F_REQUEST, sequence, to the kernel
            socket.AF_INET, socket.IPPROTO_TCP, 0, self._ALL_STATES,
            source_port, target_port, socket.inet_aton(source[0]), socket.inet_aton(target[0]), 0, self._ANY,
        )  # fmt: skip
        self._netlink.send(request)
        answer = self._netlink.recv(4_096)
        if struct.unpack_from("=H", answer, 4)[0] != self._BY_FAMILY:
            return None
        found: int = struct.unpack_from("=I", answer, self._INODE_AT)[0]
        return found or None

    def close(self) -> None:
        self._netlink.close()


def _holds(pid: int, inode: int) -> bool:
    """Whether the process has the socket open."""
    wanted = f"socket:[{inode}]"
    folder = f"/proc/{pid}/fd"
    with contextlib.suppress(OSError):
        for name in os.listdir(folder):
            with contextlib.suppress(OSError):
                if os.readlink(f"{folder}/{name}") == wanted:
                    return True
    return False

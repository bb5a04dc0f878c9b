"""Packets between namespaces are cut, delayed, dropped and duplicated per direction, without affecting the host.

The router runs in a thread with its own network namespace. Sockets created in the nodes' namespaces stand in for nodes.
"""

import asyncio
import random
import socket
import subprocess
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from jepsen.real import namespaces
from jepsen.real.links import CLIENT, PORT
from jepsen.real.namespaces import NetworkNamespace
from jepsen.real.router import CLIENTS, OPERATORS, Router

pytestmark = pytest.mark.skipif(namespaces.lacking() is not None, reason=str(namespaces.lacking()))
QUIET_SECONDS = 0.1  # how long to wait to confirm that a cut link delivers nothing
WAIT_SECONDS = 10.0
DELAY_SECONDS = 0.03


class Inbox(asyncio.DatagramProtocol):
    def __init__(self) -> None:
        self.got: asyncio.Queue[tuple[bytes, tuple[str, int]]] = asyncio.Queue()

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        self.got.put_nowait((data, addr))


@dataclass
class Post:
    """A UDP socket in one of the namespaces."""

    transport: asyncio.DatagramTransport
    inbox: Inbox
    address: tuple[str, int]

    def send(self, to: Post, data: bytes) -> None:
        self.transport.sendto(data, to.address)

    async def receives(self) -> bytes:
        async with asyncio.timeout(WAIT_SECONDS):
            return (await self.inbox.got.get())[0]

    async def is_quiet(self) -> bool:
        await asyncio.sleep(QUIET_SECONDS)
        return self.inbox.got.empty()


@dataclass
class Rig:
    router: Router
    a: Post
    b: Post
    client: Post
    operator: Post


def bound(kind: socket.SocketKind, host: str) -> socket.socket:
    """Bind a socket in the calling thread's namespace."""
    made = socket.socket(socket.AF_INET, kind)
    made.bind((host, PORT))
    made.setblocking(False)
    return made


async def post(sock: socket.socket) -> Post:
    transport, inbox = await asyncio.get_running_loop().create_datagram_endpoint(Inbox, sock=sock)
    return Post(transport, inbox, sock.getsockname())


async def set_up(folder: Path, check: Callable[[Rig], Awaitable[None]]) -> None:
    router = Router(random.Random(1), NetworkNamespace.leave(), folder)
    await router.start()
    try:
        posts = []
        for number, name in enumerate(("a", "b"), start=1):
            host = router.addresses(number)[0].split(":")[0]
            await router.add(name, listens=(host, PORT), known_as=(host, PORT))
            posts.append(await post(router.inside(name, partial(bound, socket.SOCK_DGRAM, host))))
        posts += [await post(bound(socket.SOCK_DGRAM, host)) for host in (CLIENTS, OPERATORS)]
        await check(Rig(router, *posts))
        for one in posts:
            one.transport.close()
    finally:
        await router.close()


def on_a_network(folder: Path, check: Callable[[Rig], Awaitable[None]]) -> None:
    """Run `check` in a new thread, so that only that thread leaves this process's network namespace."""
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: asyncio.run(set_up(folder, check))).result()


def test_links_are_cut_one_way_and_operators_are_not_cut_off(tmp_path: Path) -> None:
    async def check(rig: Rig) -> None:
        rig.a.send(rig.b, b"plain")
        assert await rig.b.receives() == b"plain"
        rig.router.link("a", "b").cut_by.add("test")
        rig.router.link(CLIENT, "b").cut_by.add("test")
        await rig.router.changed()
        for sender, receiver, data in ((rig.a, rig.b, b"lost"), (rig.client, rig.b, b"lost"), (rig.b, rig.a, b"back")):
            sender.send(receiver, data)
        assert await rig.a.receives() == b"back"
        assert await rig.b.is_quiet()
        rig.operator.send(rig.b, b"order")
        assert await rig.b.receives() == b"order"
        rig.client.send(rig.a, b"question")
        assert await rig.a.receives() == b"question"
        await rig.router.heal()
        rig.a.send(rig.b, b"healed")
        assert await rig.b.receives() == b"healed"

    on_a_network(tmp_path, check)


def test_packets_are_late_lost_and_doubled(tmp_path: Path) -> None:
    async def check(rig: Rig) -> None:
        loop = asyncio.get_running_loop()
        link = rig.router.link("a", "b")
        link.delay = DELAY_SECONDS
        await rig.router.changed()
        began = loop.time()
        rig.a.send(rig.b, b"late")
        assert await rig.b.receives() == b"late"
        assert loop.time() - began >= DELAY_SECONDS
        link.delay, link.doubled = 0.0, 1.0
        await rig.router.changed()
        rig.a.send(rig.b, b"twice")
        assert [await rig.b.receives(), await rig.b.receives()] == [b"twice"] * 2
        link.doubled, link.loss = 0.0, 1.0
        rig.a.send(rig.b, b"lost")
        assert await rig.b.is_quiet()
        assert rig.router.packets_dropped == 1
        rig.b.send(rig.a, b"back")
        assert await rig.a.receives() == b"back"

    on_a_network(tmp_path, check)


def test_a_connection_outlives_a_cut_and_is_the_kernels_own(tmp_path: Path) -> None:
    async def check(rig: Rig) -> None:
        arrived: asyncio.Queue[bytes] = asyncio.Queue()

        async def listen(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            assert writer.get_extra_info("peername")[0] == rig.a.address[0]
            while data := await reader.read(1_024):
                arrived.put_nowait(data)
            writer.close()

        listener = rig.router.inside("b", partial(bound, socket.SOCK_STREAM, rig.b.address[0]))
        server = await asyncio.start_server(listen, sock=listener)
        dialer = rig.router.inside("a", partial(bound, socket.SOCK_STREAM, rig.a.address[0]))
        async with asyncio.timeout(WAIT_SECONDS):
            await asyncio.get_running_loop().sock_connect(dialer, rig.b.address)
            reader, writer = await asyncio.open_connection(sock=dialer)
            writer.write(b"before")
            assert await arrived.get() == b"before"
            rig.router.link("a", "b").cut_by.add("test")
            await rig.router.changed()
            writer.write(b"after")
            await asyncio.sleep(QUIET_SECONDS)
            assert arrived.empty()
            await rig.router.heal()
            assert await arrived.get() == b"after"  # the kernel retransmits it
            writer.close()
            assert await reader.read() == b""
        server.close()

    on_a_network(tmp_path, check)


def test_nothing_is_seen_outside(tmp_path: Path) -> None:
    async def check(rig: Rig) -> None:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(here.enter).result()
            text = pool.submit(subprocess.check_output, ("ip", "-o", "address"), text=True).result()
        assert "10.77." not in text

    here = NetworkNamespace.here()
    on_a_network(tmp_path, check)
    here.close()
    assert not list(tmp_path.iterdir()), "the secret is left"


def test_an_error_of_ip_is_reported() -> None:
    one = NetworkNamespace.new()
    with pytest.raises(OSError, match="no-such-device"):
        one.ip("link set no-such-device up")
    one.close()

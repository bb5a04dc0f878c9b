"""A forwarded request ends with a clear error, whatever happens to either node."""

import asyncio
import socket
from typing import Any, cast

import aiohttp
import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from jepsen.sim.loop import simulated
from kvstore.base.errors import Overloaded, Timeout, Unavailable
from kvstore.base.limits import CLIENT_FRAMES_MAX
from kvstore.operations import Put, encode
from kvstore.operations.leases import RenewLease
from kvstore.operations.two_phase import Forget
from kvstore.server.router.forward import ANSWER_SECONDS, CONNECT_SECONDS, Forwarder, Link
from kvstore.wire.stream import DRAINED, Mutate
from tests.client.fake_cluster import Cluster
from tests.client.fake_transport import serve
from tests.server.router.scripted import FRAME


async def test_a_node_that_stops_says_so_to_requests_that_are_tried_again() -> None:
    """Retries can briefly outlive the forwarder, while the server waits for them to finish."""
    forwarder = Forwarder()
    with pytest.raises(Unavailable, match="reached"):
        await forwarder.ask("127.0.0.1:1", FRAME)
    await forwarder.close()
    with pytest.raises(Unavailable, match="stopping"):
        await forwarder.ask("127.0.0.1:1", FRAME)


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="the kernel can't be told")
async def test_a_connection_that_a_partition_has_cut_is_given_up_soon() -> None:
    """Without TCP_USER_TIMEOUT the kernel would retransmit for minutes, and forwarded requests would time out."""
    forwarder = Forwarder()
    async with serve(Cluster(1)) as (address,):
        await forwarder.ask(address, FRAME)
        (link,) = forwarder._links.values()
        connection = link.socket.get_extra_info("socket")
        assert 0 < connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) <= 10_000
        await forwarder.close()


@pytest.mark.parametrize(
    ("close", "error"),
    [(DRAINED, Unavailable), ((DRAINED[0], "proxy restarts"), Timeout), ((1008, DRAINED[1]), Timeout)],
)
async def test_a_request_that_crosses_the_close_of_a_drained_node_was_not_executed(close, error):
    async def closing(request):
        await (peer := web.WebSocketResponse()).prepare(request)
        await peer.receive()
        await peer.close(code=close[0], message=close[1].encode())
        return peer

    async with RawTestServer(closing) as server, aiohttp.ClientSession() as http:
        forwarder = Forwarder()
        forwarder._links["leader"] = Link(await http.ws_connect(server.make_url("/")))
        with pytest.raises(error):
            await forwarder.ask("leader", FRAME)
        await forwarder.close()


class Silent:
    """A socket that never receives anything."""

    closed = False

    async def receive(self) -> Any:
        await asyncio.Event().wait()

    async def send_bytes(self, data: bytes) -> None:
        pass

    async def close(self) -> None:
        self.closed = True


class Slow(Forwarder):
    """A forwarder whose connection attempts block until `opens` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.asked, self.opens, self.socket = asyncio.Event(), asyncio.Event(), Silent()

    async def _open(self, address: str) -> Link:
        self.asked.set()
        await self.opens.wait()
        return Link(cast(Any, self.socket))


async def test_stopping_ends_a_connection_attempt_and_fails_its_requests() -> None:
    forwarder = Slow()
    asking = asyncio.create_task(forwarder.ask("127.0.0.1:1", FRAME))
    await forwarder.asked.wait()
    await forwarder.close()
    with pytest.raises(Unavailable, match="stopping"):
        await asking
    assert asyncio.all_tasks() == {asyncio.current_task()}


@simulated
async def test_a_connection_opens_although_every_request_gives_up_first() -> None:
    forwarder = Slow()
    asyncio.get_running_loop().call_later(1.6, forwarder.opens.set)  # four round trips of 400 ms
    with pytest.raises(Unavailable, match="in time"):
        await forwarder.ask("127.0.0.1:1", FRAME)
    await asyncio.sleep(0.7)
    assert list(forwarder._links) == ["127.0.0.1:1"]
    await forwarder.close()
    assert forwarder.socket.closed


@simulated
async def test_requests_to_a_node_that_does_not_answer_wait_for_one_attempt_together() -> None:
    forwarder = Slow()
    loop = asyncio.get_running_loop()
    began = loop.time()
    asking = [asyncio.ensure_future(forwarder.ask("127.0.0.1:1", FRAME)) for _ in range(200)]
    outcomes = await asyncio.gather(*asking, return_exceptions=True)
    assert {type(outcome) for outcome in outcomes} == {Unavailable}
    assert loop.time() - began == pytest.approx(CONNECT_SECONDS)
    await forwarder.close()


@simulated
async def test_a_request_waits_for_a_connection_no_longer_than_for_its_answer() -> None:
    forwarder = Slow()
    loop = asyncio.get_running_loop()
    began = loop.time()
    with pytest.raises(Unavailable, match="in time"):
        await forwarder.ask("127.0.0.1:1", msgspec.structs.replace(FRAME, timeout_ms=100))
    assert loop.time() - began == pytest.approx(0.1 + ANSWER_SECONDS)
    await forwarder.close()


@simulated
async def test_a_link_full_of_writes_still_takes_renewals_and_finishing_steps() -> None:
    forwarder = Slow()
    forwarder.opens.set()
    asking = []
    for operation in (Put(0, b"a", b""), RenewLease(0, 1), Forget(0, b"a", bytes(16))):
        frame = Mutate(1, 2, 1, 1_000, b"", 0, 0, msgspec.Raw(encode([operation])))
        calls = [forwarder.ask("127.0.0.1:1", frame) for _ in range(CLIENT_FRAMES_MAX)]
        asking.append(asyncio.gather(*calls, return_exceptions=True))
    outcomes = [set(map(type, await one)) for one in asking]
    assert outcomes == [{Timeout, Overloaded}, {Timeout, Overloaded}, {Timeout}]  # Timeout: it was sent
    await forwarder.close()


@simulated
async def test_a_refusal_is_soon_forgotten_and_a_silence_only_when_it_ends() -> None:
    """Otherwise writes to a restarted leader would take a detour, perhaps through the next node to stop."""

    class Refusing(Forwarder):
        async def _open(self, address: str) -> Link:
            raise ConnectionRefusedError

    for forwarder in (Refusing(), Slow()):
        with pytest.raises(Unavailable):
            await forwarder.ask("127.0.0.1:1", FRAME)
        assert forwarder.reaches("127.0.0.1:1") == isinstance(forwarder, Slow), "its attempt goes on"
        await asyncio.sleep(10)
        assert forwarder.reaches("127.0.0.1:1") == isinstance(forwarder, Refusing)
        if isinstance(forwarder, Slow):
            forwarder.opens.set()
            await asyncio.sleep(0.01)
            assert forwarder.reaches("127.0.0.1:1")
        await forwarder.close()

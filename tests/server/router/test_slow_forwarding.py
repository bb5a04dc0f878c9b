"""Forwarded frames on a slow link between nodes, in virtual time."""

import asyncio
from contextlib import asynccontextmanager
from functools import partial
from unittest.mock import Mock

import aiohttp
import msgspec
import pytest

from jepsen.sim.loop import simulated
from kvstore.base.errors import Timeout, Unavailable
from kvstore.base.limits import Limits
from kvstore.server.resources.memory import Memory
from kvstore.server.router.forward import ANSWER_SECONDS, Forwarder, Link
from kvstore.server.router.relay import Relay
from kvstore.server.service.watch.retry import SILENCE_SECONDS, retrying
from kvstore.wire.stream import Refused, Results, decode_requests, encode
from tests.client.fake_cluster import Cluster
from tests.client.fake_transport import serve
from tests.server.router.scripted import FRAME

REPLY_SECONDS = 20


class SlowLeader(Forwarder):
    """Also the socket. Each reply arrives in parts for REPLY_SECONDS, unless the link dies after `lifetime`."""

    def __init__(self, lifetime):
        super().__init__()
        self.sent = []
        self._lifetime = lifetime
        self._requests = asyncio.Queue()

    async def _open(self, address):
        self.link = Link(Mock(send_bytes=self._requests.put, receive=self._receive, close=self._done, pong=self._done))
        return self.link

    async def _done(self):
        pass

    async def _receive(self):
        self.sent += decode_requests(await self._requests.get())
        for _ in range(2 * min(REPLY_SECONDS, self._lifetime)):
            await asyncio.sleep(0.5)
            self.link.channel._on_partial_input(20_000)
        if self._lifetime < REPLY_SECONDS:
            await asyncio.Event().wait()
        return aiohttp.WSMessage(aiohttp.WSMsgType.BINARY, encode([Results(self.sent[-1].id, 0, [None])]), None)


@asynccontextmanager
async def taking(seconds, *, lifetime=REPLY_SECONDS):
    loop, forwarder = asyncio.get_running_loop(), SlowLeader(lifetime)
    began = loop.time()
    yield forwarder
    assert loop.time() - began == pytest.approx(seconds, abs=0.1)
    await forwarder.close()


@simulated
async def test_a_watch_waits_for_changes_that_are_still_arriving():
    async with taking(REPLY_SECONDS) as forwarder:
        assert (await retrying(partial(forwarder.ask, "leader:1", FRAME))).results == [None]
        assert len(forwarder.sent) == 1


@simulated
async def test_a_watch_ends_when_they_stop():
    for lifetime, seconds in ((0, SILENCE_SECONDS), (10, 11)):
        async with taking(seconds, lifetime=lifetime) as forwarder:
            with pytest.raises(Unavailable):
                await retrying(partial(forwarder.ask, "leader:1", FRAME))


@simulated
async def test_the_deadline_of_a_caller_holds():
    async with taking(FRAME.timeout_ms / 1_000 + ANSWER_SECONDS) as forwarder:
        with pytest.raises(Timeout):
            await forwarder.ask("leader:1", FRAME)
    async with taking(3) as forwarder:
        with pytest.raises(Unavailable):
            await retrying(partial(forwarder.ask, "leader:1", FRAME), 3)


@simulated
async def test_a_relayed_frame_may_use_the_whole_deadline_of_its_client():
    for timeout_ms, seconds, kind in ((30_000, REPLY_SECONDS, Results), (10_000, 10, Refused)):
        async with taking(seconds) as forwarder:
            answer = asyncio.get_running_loop().create_future()
            relay = Relay(Mock(get=lambda shard: Mock(address="leader:1")), forwarder, Limits(), Memory().requests)
            relay.send("leader:1", msgspec.structs.replace(FRAME, timeout_ms=timeout_ms), answer.set_result)
            assert type(await answer) is kind


async def test_a_real_link_reports_its_input():
    forwarder = Forwarder()
    async with serve(Cluster(1)) as (address,):
        began = asyncio.get_running_loop().time()
        await forwarder.ask(address, FRAME)
        assert forwarder._links[address].channel.progress_at >= began
        await forwarder.close()


@simulated
async def test_an_unexpected_error_ends_the_attempt_to_connect(caplog):
    class FailsOnce(SlowLeader):
        async def _open(self, address):
            self._open = super()._open
            raise IndexError("an empty reply")

    forwarder = FailsOnce(REPLY_SECONDS)
    with pytest.raises(Unavailable, match="can't be reached"):
        await forwarder.ask("leader:1", FRAME)
    assert "an empty reply" in caplog.text
    assert await forwarder._link("leader:1", asyncio.get_running_loop().time() + 1) is forwarder.link
    await forwarder.close()

"""Connections that are refused too often are throttled.

The rate limiter is first tested alone. The full application then runs at five refusals per second with a backend that
refuses requests. On every refusal path, reads from the refused connection are delayed, and no others.
"""

import asyncio
import time

import pytest

from kvstore.base.errors import Code, Overloaded
from kvstore.server.api.http import refusal_pace
from kvstore.server.api.http.refusal_pace import BURST_SECONDS, RefusalPace
from kvstore.wire.stream import Refused, Results
from tests.server.api.conftest import Serve, Served
from tests.server.api.fake_router import refusal
from tests.server.api.raw_http import Line, line
from tests.server.api.stream_frames import put
from tests.server.api.stream_sockets import ask, closed, stream

TURN_SECONDS = 0.2


@pytest.fixture
async def slow(start: Serve, monkeypatch: pytest.MonkeyPatch) -> Served:
    """A server that refuses every operation and has a low refusal rate limit."""
    steps = RefusalPace.__init__
    monkeypatch.setattr(RefusalPace, "__init__", lambda self: steps(self, 1 / TURN_SECONDS))
    monkeypatch.setattr(refusal_pace, "BURST_SECONDS", 0.0)
    api: Served = await start()
    api.router.refuse = refusal(Code.OVERLOADED)
    return api


def test_refusals_beyond_the_pace_wait_in_line() -> None:
    pace = RefusalPace(100.0)
    free = [pace.reserve(50.0) <= 50.0 for _ in range(int(BURST_SECONDS * 100) + 1)]
    assert all(free), "after a quiet time nobody waits"
    waits = [pace.reserve(50.0) - 50.0 for _ in range(100)]
    assert waits == pytest.approx([0.01 * turn for turn in range(1, 101)])
    assert pace.reserve(60.0) <= 60.0


def test_a_caller_within_the_rate_never_waits() -> None:
    pace = RefusalPace(100.0)
    assert all(pace.reserve(now / 100) <= now / 100 + 1e-9 for now in range(1_000, 2_000))


async def assert_refused(connection: Line) -> None:
    answer = await connection.ask("PUT", "/v1/kv/default/k", body=b"v")
    assert b"429" in answer
    assert b"Retry-After: 1" in answer


@pytest.mark.parametrize("leads", [True, False])
async def test_a_refused_connection_is_read_late_and_others_are_not(
    slow: Served, leads: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow.router.leads = leads
    slow.router.fail = None if leads else Overloaded()
    async with line(slow) as other, line(slow) as connection:
        began = time.monotonic()
        for _ in range(3):  # the first refusal is free; the second delays the third request
            await assert_refused(connection)
        assert time.monotonic() - began >= TURN_SECONDS / 2
        monkeypatch.setattr(RefusalPace, "reserve", lambda self, now: now + 3_600)
        await assert_refused(connection)
        assert b"key_bytes_max" in await other.ask("GET", "/v1/limits")


async def test_one_renewal_passes_while_its_connection_waits(slow: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RefusalPace, "reserve", lambda self, now: now + 3_600)
    async with line(slow) as connection:
        await assert_refused(connection)
        slow.router.fail = Overloaded()
        assert b"429" in await connection.ask("POST", "/v1/leases/default/7/renew")
        connection.send("POST", "/v1/leases/default/7/renew")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(connection.answer(), TURN_SECONDS)


async def test_a_refused_stream_is_read_late_and_answered_at_once(
    slow: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with stream(slow) as socket:
        began = time.monotonic()
        await ask(socket, put(1))
        (refused,) = await ask(socket, put(2))
        assert isinstance(refused, Refused)
        slow.router.refuse = lambda frame: None
        (done,) = await ask(socket, put(3))
        assert isinstance(done, Results)
        assert time.monotonic() - began >= TURN_SECONDS / 2
        monkeypatch.setattr(RefusalPace, "reserve", lambda self, now: now + 3_600)
        slow.router.refuse = refusal(Code.OVERLOADED)
        (refused,) = await ask(socket, put(4))
        assert isinstance(refused, Refused), "the refusal itself does not wait"
        await asyncio.gather(slow.runner.drain(), closed(socket))


async def test_a_connection_that_waits_for_its_turn_can_end(slow: Served) -> None:
    async with line(slow) as connection, stream(slow) as socket:
        for _ in range(2):
            await connection.ask("PUT", "/v1/kv/default/k", body=b"v")
            await ask(socket, put(1))
        async with asyncio.timeout(2.0):
            await asyncio.gather(slow.runner.drain(), closed(socket))

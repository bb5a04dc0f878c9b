"""REST responses map to the outcomes applied, not applied and unknown.

A failed compare-and-set returns the current value. A small HTTP server sends scripted responses or disconnects.
"""

import random
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any

import msgspec
import pytest
from aiohttp import web

from jepsen.workloads.base import NotDone
from jepsen.workloads.recorder import Op, Refused
from jepsen.workloads.register import SENDINGS_MAX, RegisterRest
from kvstore.base.errors import Code, KVError

HANG_UP = web.Response(status=299)


def problem(status: int, code: str, outcome: str, **more: Any) -> web.Response:
    body = msgspec.json.encode({"code": code, "outcome": outcome, "detail": code, **more})
    return web.Response(status=status, body=body, content_type="application/problem+json")


def done() -> web.Response:
    return web.json_response({"revision": 7})


def value(text: str) -> web.Response:
    return web.Response(body=text.encode(), headers={"ETag": '"7"'})


@dataclass
class Exchanges:
    answers: list[web.Response] = field(default_factory=list)
    asked: list[tuple[str, str, str, dict[str, str]]] = field(default_factory=list)  # method, query, body, headers

    async def handle(self, request: web.Request) -> web.Response:
        text = (await request.read()).decode()
        kept = {name: request.headers[name] for name in ("If-Match", "Idempotency-Key") if name in request.headers}
        self.asked.append((request.method, request.query_string, text, kept))
        answer = self.answers.pop(0)
        if answer is HANG_UP:
            assert request.transport is not None
            request.transport.abort()
        return answer


@pytest.fixture
async def exchanges() -> AsyncIterator[tuple[Exchanges, RegisterRest]]:
    one = Exchanges()
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", one.handle)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    workload = RegisterRest(random.Random(1))
    workload.endpoints = [f"127.0.0.1:{runner.addresses[0][1]}"]
    await workload.setup(None)  # type: ignore[arg-type]
    yield one, workload
    await workload.close()
    await runner.cleanup()


async def apply(workload: RegisterRest, op: Op) -> Any:
    return await workload.apply(None, op)  # type: ignore[arg-type]


async def test_successful_responses_are_recorded_as_done(exchanges: tuple[Exchanges, RegisterRest]) -> None:
    server, workload = exchanges
    server.answers = [done(), value("3"), problem(404, "NOT_FOUND", "failed"), done(), done()]
    assert await apply(workload, Op("write", 1, 3)) == 3
    assert await apply(workload, Op("read", 1)) == 3
    assert await apply(workload, Op("read", 1)) is None
    assert await apply(workload, Op("cas", 1, [3, 4])) == [3, 4]
    assert await apply(workload, Op("delete", 1)) is None
    methods = [(method, query) for method, query, *_ in server.asked]
    assert methods == [("PUT", ""), ("GET", ""), ("GET", ""), ("PUT", "expect=3"), ("DELETE", "")]


@pytest.mark.parametrize(
    ("current", "answer"),
    [({"value": "9"}, 9), (None, None), ({"value": "3"}, NotDone)],
)
async def test_a_condition_by_revision_that_does_not_hold(
    exchanges: tuple[Exchanges, RegisterRest], current: dict[str, str] | None, answer: object
) -> None:
    server, workload = exchanges
    server.answers = [value("3"), problem(412, "CONFLICT", "failed", current=current)]
    if answer is NotDone:
        with pytest.raises(NotDone):
            await apply(workload, Op("cas", 1, [3, 4]))
    else:
        assert await apply(workload, Op("cas", 1, [3, 4])) == Refused(answer)
    assert server.asked[1][3] == {"If-Match": '"7"'}


async def test_another_value_is_refused_without_a_write(exchanges: tuple[Exchanges, RegisterRest]) -> None:
    server, workload = exchanges
    server.answers = [value("5")]
    assert await apply(workload, Op("cas", 1, [3, 4])) == Refused(5)
    assert [method for method, *_ in server.asked] == ["GET"]


@pytest.mark.parametrize(
    ("answer", "code", "definite"),
    [
        (problem(503, "UNAVAILABLE", "failed"), Code.UNAVAILABLE, True),
        (problem(503, "UNAVAILABLE", "unknown"), Code.UNAVAILABLE, False),
        (problem(504, "TIMEOUT", "unknown"), Code.TIMEOUT, False),
        (problem(429, "OVERLOADED", "failed"), Code.OVERLOADED, True),
        (web.Response(status=500, text="a bug"), Code.TIMEOUT, False),
        (HANG_UP, Code.TIMEOUT, False),
    ],
)
async def test_a_write_that_is_sent_once(
    exchanges: tuple[Exchanges, RegisterRest], answer: web.Response, code: Code, definite: bool
) -> None:
    server, workload = exchanges
    server.answers = [answer]
    with pytest.raises(KVError) as raised:
        await apply(workload, Op("write", 1, 3))
    assert (raised.value.code, raised.value.definite) == (code, definite)
    assert len(server.asked) == 1, "a write without a key is sent again"


async def send(workload: RegisterRest) -> Any:
    return await workload.send("PUT", "/v1/kv/default/a", body=b"1", headers={"Idempotency-Key": "k"}, times=3)


async def test_a_write_with_a_key_is_sent_until_it_is_known(exchanges: tuple[Exchanges, RegisterRest]) -> None:
    server, workload = exchanges
    server.answers = [HANG_UP, problem(503, "UNAVAILABLE", "failed"), done()]
    assert (await send(workload)).status == 200
    assert [asked[3] for asked in server.asked] == [{"Idempotency-Key": "k"}] * SENDINGS_MAX


@pytest.mark.parametrize(
    ("answers", "definite"),
    [
        ([problem(503, "UNAVAILABLE", "failed") for _ in range(3)], True),
        ([HANG_UP, problem(503, "UNAVAILABLE", "failed"), problem(503, "UNAVAILABLE", "failed")], False),
        ([HANG_UP, problem(429, "OVERLOADED", "failed")], False),
        ([problem(503, "UNAVAILABLE", "failed"), problem(429, "OVERLOADED", "failed")], True),
        ([HANG_UP, problem(412, "CONFLICT", "failed", current=None)], True),
    ],
)
async def test_one_sending_that_may_be_done_makes_all_unknown(
    exchanges: tuple[Exchanges, RegisterRest], answers: list[web.Response], definite: bool
) -> None:
    server, workload = exchanges
    server.answers = list(answers)
    with pytest.raises(KVError) as raised:
        await send(workload)
    assert raised.value.definite is definite
    assert not server.answers


async def test_a_refused_connection_is_a_definite_failure(exchanges: tuple[Exchanges, RegisterRest]) -> None:
    _, workload = exchanges
    workload.endpoints = ["127.0.0.1:1"]
    with pytest.raises(KVError) as raised:
        await apply(workload, Op("write", 1, 3))
    assert raised.value.definite


async def test_a_read_that_is_not_answered_has_no_effect(exchanges: tuple[Exchanges, RegisterRest]) -> None:
    server, workload = exchanges
    server.answers = [HANG_UP] * SENDINGS_MAX
    with pytest.raises(KVError) as raised:
        await apply(workload, Op("read", 1))
    assert raised.value.definite

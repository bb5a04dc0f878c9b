"""The fast path for plain requests, which bypasses aiohttp's handler, differs from the normal path only in latency.

The tests send raw bytes to the full application. Each request is sent with and without a local leader in the fake
router; without one it goes through KeyEndpoint. The responses are compared byte for byte.
"""

import asyncio
from collections.abc import Callable, Sequence

import pytest

from kvstore.base.errors import CODES, ERRORS, Code
from kvstore.operations import Failure
from kvstore.server.api.http import server
from kvstore.server.api.http.sockets import reset
from kvstore.testing.polling import until
from kvstore.wire.stream import Mutate, Read, Refused
from tests.server.api.conftest import Serve, Served, read_to_end
from tests.server.api.fake_router import refusal
from tests.server.api.raw_http import line
from tests.server.api.stream_sockets import WAIT_SECONDS

QUIET_SECONDS = 0.05


def went_here(api: Served) -> list[bool]:
    """Return, for each call that reached the router, whether it took the fast path."""
    return ["here" in call for call in api.router.calls]


Ask = tuple[str, str, tuple[str, ...], bytes | None]

PLAIN: Sequence[Ask] = (
    ("GET", "/v1/kv/default/k", (), None),
    ("PUT", "/v1/kv/default/k", (), b"value"),
    ("GET", "/v1/kv/default/k", (), None),
    ("PUT", "/v1/kv/default/k", ("Content-Type: text/plain",), b""),
    ("GET", "/v1/kv/default/k", ("Accept: */*", "User-Agent: curl/8"), None),
    ("PUT", "/v1/kv/default/a%2Fb%FF/c", ("Expires: 0",), bytes(range(256))),
    ("GET", "/v1/kv/default/a/b%ff/c", ("Kv-Timeout-Ms: 17",), None),
    ("PUT", "/v1/kv/default/once", ("Idempotency-Key: 7", "Kv-Issued-At: 123"), b"1"),
    ("PUT", "/v1/kv/default/once", ("idempotency-key: 7", "kv-issued-at: 123"), b"2"),
    ("GET", "/v1/kv/default/once", (), None),
    ("DELETE", "/v1/kv/default/k", (), None),
    ("DELETE", "/v1/kv/default/k", ("Idempotency-Key: 8",), None),
    ("GET", "/v1/kv/default/k", (), None),
)


async def test_both_ways_answer_alike(start: Serve) -> None:
    answers: list[list[bytes]] = []
    for leads in (True, False):
        api: Served = await start()
        api.router.leads = leads
        async with line(api) as connection:
            answers.append([await connection.ask(method, path, *more, body=body) for method, path, more, body in PLAIN])
        assert went_here(api) == [leads] * len(PLAIN)
        assert sum(api.metrics.http_requests.values()) == len(PLAIN)
        answers[-1] += [repr(sorted(api.metrics.http_requests.items())).encode()]
        answers[-1] += [repr([(call.pop("here", None), call)[1] for call in api.router.calls]).encode()]
    assert answers[0] == answers[1]


@pytest.mark.parametrize("code", list(Code))
async def test_both_ways_refuse_alike(start: Serve, code: Code) -> None:
    """Compares final refusals only. Retryable ones are rerouted, which another test covers."""
    definite = CODES[code].definite
    final = code in (Code.OVERLOADED, Code.DISK_FULL) or CODES[code].retry == "never" or not definite
    here: Served = await start()
    here.router.refuse = refusal(code)
    there: Served = await start()
    there.router.fail = ERRORS[code]()
    async with line(here) as one, line(there) as other:
        answer = await one.ask("PUT", "/v1/kv/default/k", body=b"v")
        if final:
            assert answer == await other.ask("PUT", "/v1/kv/default/k", body=b"v")
            assert await one.ask("PUT", "/v1/kv/default/k", body=b"v") == answer
            assert not here.router.resumed
            assert here.metrics.http_requests == {
                ("PUT", "/v1/kv/{keyspace}/{key}", CODES[code].http_status, code.name): 2
            }
        else:
            assert len(here.router.resumed) == 1
            assert answer.startswith(b"HTTP/1.1 200")


@pytest.mark.parametrize(
    ("method", "path", "fields", "body"),
    [
        ("PUT", "/v1/kv/default/k?timeout_ms=9", (), b"v"),
        ("PUT", "/v1/kv/default/k", ('If-Match: "1"',), b"v"),
        ("PUT", "/v1/kv/default/k", ("If-None-Match: *",), b"v"),
        ("PUT", "/v1/kv/default/k", ("iF-nONE-mATCH: *",), b"v"),
        ("PUT", "/v1/kv/default/k", ("Content-Encoding: gzip",), b"v"),
        ("PUT", "/v1/kv/default/k", ("Expect: 100-continue",), b"v"),
        ("PUT", "/v1/kv/default/k", ("Transfer-Encoding: chunked",), None),
        ("PUT", "/v1/kv/default/k", ("Connection: close",), b"v"),
        ("PUT", "/v1/kv/default/k", ("Idempotency-Key: " + "x" * 256,), b"v"),
        ("PUT", "/v1/kv/default/k", ("Kv-Timeout-Ms: 0",), b"v"),
        ("GET", "/v1/kv/default/k", ("Accept: application/json",), None),
        ("GET", "/v1/kv/default/k", (), b"v"),
        ("HEAD", "/v1/kv/default/k", (), None),
        ("POST", "/v1/kv/default/k", (), b"v"),
        ("GET", "/v1/kv/default/", (), None),
        ("GET", "/v1/kv/default", (), None),
        ("GET", "/v1/kv/default/%zz", (), None),
        ("GET", "/v1/kv/nope/k", (), None),
        ("GET", "/v1/kv//k", (), None),
        ("GET", "/v1/kv/default/" + "a" * 4_097, (), None),
        ("GET", "/v1/kv/default/k#f", (), None),
        ("GET", "http://x/v1/kv/default/k", (), None),
        ("GET", "/v1/limits", (), None),
    ],
)
async def test_requests_that_are_not_plain_take_the_general_path(
    api: Served, method: str, path: str, fields: tuple[str, ...], body: bytes | None
) -> None:
    async with line(api) as connection:
        connection.send(method, path, *fields, body=body)
        if body is None and fields and fields[0].startswith("Transfer"):
            connection.writer.write(b"1\r\nv\r\n0\r\n\r\n")
        assert (await connection.reader.readline()).startswith(b"HTTP/1.1 ")
    assert not any(went_here(api))


async def test_a_long_body_goes_the_long_way_and_is_whole(api: Served) -> None:
    value = bytes(range(256)) * 4_000
    async with line(api) as connection:
        await connection.ask("PUT", "/v1/kv/default/k", body=value)
        assert (await connection.ask("GET", "/v1/kv/default/k")).endswith(value)
        connection.writer.write(b"PUT /v1/kv/default/k HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nhe")
        await asyncio.sleep(QUIET_SECONDS)
        connection.writer.write(b"llo")
        await connection.answer()
    assert api.router.state.data[b"k"].value == b"hello"
    assert went_here(api) == [False, True, False]


async def test_a_body_is_not_lost_where_no_leader_is_here(api: Served) -> None:
    api.router.leads = False
    async with line(api) as connection:
        await connection.ask("PUT", "/v1/kv/default/k", body=b"hello")
    assert api.router.state.data[b"k"].value == b"hello"


def again(times: int, code: Code) -> Callable[[Mutate | Read], Refused | None]:
    """Refuse the first `times` frames."""
    refuse, left = refusal(code), [times]

    def one(frame: Mutate | Read) -> Refused | None:
        left[0] -= 1
        return refuse(frame) if left[0] >= 0 else None

    return one


@pytest.mark.parametrize(
    ("code", "method", "fields", "status"),
    [
        (Code.NOT_LEADER, "PUT", (), 200),
        (Code.STALE_ROUTE, "GET", (), 404),
        (Code.UNAVAILABLE, "DELETE", (), 200),
        (Code.TIMEOUT, "PUT", (), 504),
        (Code.TIMEOUT, "PUT", ("Idempotency-Key: x",), 200),
        (Code.TIMEOUT, "GET", (), 404),
    ],
)
async def test_a_request_that_the_local_attempt_cannot_settle_continues(
    api: Served, code: Code, method: str, fields: tuple[str, ...], status: int
) -> None:
    api.router.refuse = again(1, code)
    async with line(api) as connection:
        answer = await connection.ask(method, "/v1/kv/default/k", *fields, body=b"v" if method == "PUT" else None)
        assert answer.split()[1] == str(status).encode()
        assert len(api.router.resumed) == (status != 504)
        if api.router.resumed:
            assert api.router.calls[-1]["timeout_ms"] in range(4_000, 5_001)
        await connection.ask("GET", "/v1/kv/default/k")
        assert went_here(api)[-1]


async def test_an_operation_that_is_refused_by_itself_is_a_problem(api: Served) -> None:
    api.router.state.mutate = lambda *_: Failure(  # type: ignore[method-assign]
        int(Code.SESSION_EXPIRED), "too old"
    )
    async with line(api) as connection:
        answer = await connection.ask("PUT", "/v1/kv/default/k", body=b"v")
    assert answer.startswith(b"HTTP/1.1 410 Gone")
    assert b"SESSION_EXPIRED" in answer


async def test_answers_leave_in_the_order_of_their_requests(api: Served) -> None:
    async with line(api) as connection:
        await connection.ask("PUT", "/v1/kv/default/k", body=b"v")
        api.router.hold = True
        connection.send("GET", "/v1/kv/default/k")
        await until(lambda: api.router.held)
        connection.send("GET", "/v1/limits")
        connection.send("GET", "/v1/kv/default/absent")
        await asyncio.sleep(QUIET_SECONDS)
        connection.writer.write(b"no HTTP\r\n\r\n")  # sent separately, or the preceding request would be refused too
        await asyncio.sleep(QUIET_SECONDS)
        api.router.release()
        assert (await connection.answer()).endswith(b"v")
        assert b"key_bytes_max" in await connection.answer()
        assert b"NOT_FOUND" in await connection.answer()
        assert b"400 Bad Request" in await read_to_end(connection.reader)


async def test_many_pipelined_in_one_packet_are_all_answered(api: Served) -> None:
    async with line(api) as connection:
        for number in range(100):
            connection.send("PUT", f"/v1/kv/default/{number}", body=b"%d" % number)
        for number in range(100):
            assert b'"revision":%d}' % (number + 1) in await connection.answer()
        await connection.ask("GET", "/v1/kv/default/7")
        assert went_here(api)[-1]


@pytest.mark.usefixtures("no_drain_timeout")
async def test_a_stopping_node_answers_what_is_in_flight_here(api: Served) -> None:
    async with line(api) as connection:
        await connection.ask("PUT", "/v1/kv/default/k", body=b"v")
        api.router.hold = True
        connection.send("GET", "/v1/kv/default/k")
        await until(lambda: api.router.held)
        draining = asyncio.create_task(api.runner.drain())
        await asyncio.sleep(QUIET_SECONDS)
        assert not draining.done()
        connection.send("PUT", "/v1/kv/default/k", body=b"late")
        api.router.release()
        assert (await connection.answer()).endswith(b"v")
        async with asyncio.timeout(30):
            await draining
        assert await read_to_end(connection.reader) == b""
    assert api.router.state.data[b"k"].value == b"v"


@pytest.mark.usefixtures("no_drain_timeout")
async def test_a_client_that_left_is_not_answered(api: Served) -> None:
    api.router.hold = True
    async with line(api) as connection:
        connection.send("PUT", "/v1/kv/default/k", body=b"v")
        await until(lambda: api.router.held)
        reset(connection.writer.transport)  # an orderly close looks like a half-close, which is answered
    await until(lambda: api.metrics.gauge("kvstore_http_connections")["open"] == 0, seconds=WAIT_SECONDS)
    api.router.release()
    assert api.router.state.data[b"k"].value == b"v"
    async with asyncio.timeout(30):
        await api.runner.drain()


async def test_idle_is_counted_from_the_answer(start: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "KEEPALIVE_SECONDS", 0.2)
    api: Served = await start()
    api.router.hold = True
    async with line(api) as connection:
        connection.send("PUT", "/v1/kv/default/k", body=b"v")
        await asyncio.sleep(0.5)
        api.router.release()
        assert b"200 OK" in await connection.answer()
        await asyncio.sleep(0.1)
        assert b"200 OK" in await connection.ask("GET", "/v1/kv/default/k")
        assert await read_to_end(connection.reader, 1.0) == b""


async def test_a_broken_invariant_ends_the_process(api: Served) -> None:
    def broken() -> None:
        raise AssertionError("broken")

    api.router.on_call = broken
    async with line(api) as connection:
        connection.send("PUT", "/v1/kv/default/k", body=b"v")
        await until(lambda: api.fatal)
    assert [str(error) for error in api.fatal] == ["broken"]


async def test_a_bug_is_answered_with_an_unknown_outcome(api: Served, caplog: pytest.LogCaptureFixture) -> None:
    def bug() -> None:
        raise KeyError("bug")

    api.router.on_call = bug
    async with line(api) as connection:
        answer = await connection.ask("GET", "/v1/kv/default/k")
        assert answer.startswith(b"HTTP/1.1 500")
        assert b'"outcome":"unknown"' in answer
        assert "bug in GET /v1/kv/default" in caplog.text
        api.router.on_call = lambda: None
        assert (await connection.ask("GET", "/v1/kv/default/k")).startswith(b"HTTP/1.1 404")


@pytest.mark.parametrize("leads", [True, False])
async def test_durations_are_finer_than_milliseconds(api: Served, leads: bool) -> None:
    api.router.leads = leads
    totals_ms = []
    for _ in range(5):
        await api.call("GET", "/v1/kv/default/k")
        totals_ms.append(api.metrics.http_seconds["/v1/kv/{keyspace}/{key}"].sum * 1_000)
    assert any(abs(total - round(total)) > 1e-3 for total in totals_ms)

"""Signed requests between nodes."""

import asyncio
from collections.abc import Sequence

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from kvstore.base.clock import SystemClock
from kvstore.base.errors import Unauthenticated
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.peer_api import (
    ADMIN_PATH,
    AUTH_AGE_MS_MAX,
    AUTH_HEADER,
    PeerClient,
    check_headers,
    check_signature,
    sign,
)

SECRET = b"s" * 32
NOW = 1_700_000_000_000
PATH = "/v1/peer/admin"
BODY = b'{"operation": "x"}'


def check(
    value: str, *, secrets: Sequence[bytes] = (SECRET,), now_ms: int = NOW, path: str = PATH, body: bytes = BODY
) -> None:
    check_signature(secrets, value, now_ms=now_ms, path=path, body=body)


SIGNED = sign(SECRET, stamp_ms=NOW, path=PATH, body=BODY)


@pytest.mark.parametrize("skew_ms", [-AUTH_AGE_MS_MAX, 0, AUTH_AGE_MS_MAX])
def test_signed_with_the_secret_and_recent_is_taken(skew_ms: int) -> None:
    check(SIGNED, now_ms=NOW + skew_ms)


def test_without_a_secret_nothing_is_asked() -> None:
    check("", secrets=())


@pytest.mark.parametrize("secrets", [(SECRET, b"t" * 32), (b"t" * 32, SECRET)])
def test_while_the_secret_is_changed_both_are_taken(secrets: Sequence[bytes]) -> None:
    check(SIGNED, secrets=secrets)
    check(sign(b"t" * 32, stamp_ms=NOW, path=PATH, body=BODY), secrets=secrets)


@pytest.mark.parametrize(
    ("value", "changes"),
    [
        ("", {}),
        ("garbage", {}),
        ("\u0661.\u0662", {}),  # digits, but not ASCII
        (f"{NOW}", {}),
        (f"{NOW}.", {}),
        (f"{NOW}.{'0' * 64}", {}),
        (f"{NOW}.\u00e9", {}),
        (SIGNED, {"secrets": (b"t" * 32, b"u" * 32)}),
        (SIGNED, {"path": "/v1/peer/founding"}),
        (SIGNED, {"body": BODY + b" "}),
        (SIGNED, {"now_ms": NOW + AUTH_AGE_MS_MAX + 1}),
        (SIGNED, {"now_ms": NOW - AUTH_AGE_MS_MAX - 1}),
        (SIGNED.replace(str(NOW), str(NOW + 1)), {}),
        ("9" * 5_000 + ".0", {}),
    ],
)
def test_everything_else_is_refused(value: str, changes: dict[str, object]) -> None:
    with pytest.raises(Unauthenticated):
        check(value, **changes)  # type: ignore[arg-type]


async def test_steps_that_wait_for_a_snapshot_keep_no_other_question_waiting() -> None:
    """The placement driver may have a thousand of them in progress, each for minutes."""
    steps = 150
    waiting, done = asyncio.Semaphore(0), asyncio.Event()

    async def answer(request: web.Request) -> web.Response:
        if (await request.json())["operation"] == "promote":
            waiting.release()
            await done.wait()
        return web.json_response({})

    app = web.Application()
    app.router.add_post(ADMIN_PATH, answer)
    peers = PeerClient(secrets=(), clock=SystemClock())
    async with TestServer(app) as server:
        address = f"{server.host}:{server.port}"
        asked = [
            asyncio.ensure_future(peers.admin(address, calls.promote(shard=2, node="n", conf=1, other=""), seconds=30))
            for _ in range(steps)
        ]
        try:
            async with asyncio.timeout(5):
                for _ in range(steps):
                    await waiting.acquire()
            assert await peers.admin(address, calls.pulse(), seconds=2) == {}
        finally:
            done.set()
            await asyncio.gather(*asked)
            await peers.close()


async def test_the_sender_and_length_are_verified_without_the_body() -> None:
    clock, sent = SystemClock(), {}

    async def record(request: web.Request) -> web.Response:
        sent.update(request.headers)
        return web.json_response({})

    def verified(headers: dict[str, str], secret: bytes = SECRET) -> None:
        check_headers([secret], headers, now_ms=clock.wall_ms(), path=ADMIN_PATH)

    app = web.Application()
    app.router.add_post(ADMIN_PATH, record)
    peers = PeerClient(secrets=[SECRET], clock=clock)
    async with TestServer(app) as server:
        await peers.admin(f"{server.host}:{server.port}", calls.pulse(), seconds=30)
        await peers.close()
    verified(sent)
    for arguments in (({},), ({AUTH_HEADER: SIGNED},), (sent | {"Content-Length": "4000000"},), (sent, b"t" * 32)):
        with pytest.raises(Unauthenticated):
            verified(*arguments)

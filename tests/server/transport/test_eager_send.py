"""Writing to a WebSocket without a task never loses, duplicates or reorders messages, even if the socket is full."""

import asyncio

import pytest
from aiohttp import ClientSession, web

from kvstore.wire.eager_send import hand_over, room

MESSAGE = b"x" * 100_000
COUNT = 300  # 30 MB, more than any socket buffer holds


async def test_a_full_socket_is_reported_and_waited_for() -> None:
    reading = asyncio.Event()
    full = 0

    async def serve(request: web.Request) -> web.WebSocketResponse:
        nonlocal full
        socket = web.WebSocketResponse(compress=False)
        await socket.prepare(request)
        for number in range(COUNT):
            waits_for = hand_over(socket.send_bytes(number.to_bytes(4, "big") + MESSAGE))
            if waits_for is not None:
                full += 1
                assert not waits_for.done()
                reading.set()
                await room(waits_for)
        await socket.close()
        return socket

    application = web.Application()
    application.router.add_get("/", serve)
    runner = web.AppRunner(application)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        url = f"http://127.0.0.1:{runner.addresses[0][1]}/"
        async with ClientSession() as session, session.ws_connect(url, max_msg_size=0) as client:
            await reading.wait()
            for number in range(COUNT):
                message = await client.receive_bytes()
                assert int.from_bytes(message[:4], "big") == number
                assert len(message) == 4 + len(MESSAGE)
    finally:
        await runner.cleanup()
    assert full > 0


async def test_an_error_of_the_send_is_raised() -> None:
    async def broken() -> None:
        raise ConnectionResetError

    with pytest.raises(ConnectionResetError):
        hand_over(broken())


async def test_an_error_while_waiting_for_room_reaches_the_next_sender() -> None:
    drained: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def send() -> None:
        await drained

    full = hand_over(send())
    assert full is not None
    drained.set_exception(ConnectionResetError())
    with pytest.raises(ConnectionResetError):
        await room(full)

"""A connection that arrives while a site is stopping is closed at once, in whichever loop iteration it arrives.

A client connects, which involves only the kernel. The loop runs a given number of iterations, and the site stops. A
leaked socket would cause a ResourceWarning when collected, and warnings are errors here.
"""

import asyncio
import gc
import socket

import pytest
from aiohttp import web

from tests.server.transport.listening import ListeningSite


@pytest.mark.slow
@pytest.mark.parametrize("turns", range(8))
async def test_no_connection_is_lost_when_the_site_stops(turns: int) -> None:
    runner = web.AppRunner(web.Application())
    await runner.setup()
    listener = socket.create_server(("127.0.0.1", 0))
    await ListeningSite(runner, listener).start()
    with socket.create_connection(listener.getsockname()) as client:
        for _ in range(turns):
            await asyncio.sleep(0)
        async with asyncio.timeout(5):  # not as long as a request in progress may take
            await runner.cleanup()
        gc.collect()
        client.settimeout(1)
        try:
            assert client.recv(1) == b""
        except ConnectionResetError:
            pass  # the connection was still in the accept queue

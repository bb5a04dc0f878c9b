"""An aiohttp site that does not leak connections accepted while the listener is closing.

Invariant: every accepted connection is served or closed.
"""

import asyncio
import socket
import ssl

from aiohttp import web

TURN_SECONDS = 1e-6  # short enough to fire in the next loop iteration
TURNS_OF_A_CONNECTION = 2


class ListeningSite(web.SockSite):
    """A site on a socket that is already listening.

    asyncio attaches a connection to its server one loop iteration after accepting it, and leaks it if the server closes
    in between (CPython issue 109564). Timers fire after accepts, so a task woken by a timer runs after those
    connections are attached and before more are accepted.

    aiohttp closes connections that await a request and treats all others as in flight. New connections therefore get
    enough iterations to register and start waiting.
    """

    async def stop(self) -> None:
        await asyncio.sleep(TURN_SECONDS)
        await super().stop()
        for _ in range(TURNS_OF_A_CONNECTION):
            await asyncio.sleep(0)


async def listen(runner: web.BaseRunner, tls: ssl.SSLContext | None = None) -> str:
    """Serve on a free port until the runner's cleanup, and return the address."""
    listener = socket.create_server(("127.0.0.1", 0))
    await ListeningSite(runner, listener, ssl_context=tls).start()
    return f"127.0.0.1:{listener.getsockname()[1]}"

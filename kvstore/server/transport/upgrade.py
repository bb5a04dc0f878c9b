"""Upgrades an incoming HTTP request to a WebSocket, or to plain framing."""

from aiohttp import web

from kvstore.wire.channel import Channel, WebSocketChannel
from kvstore.wire.framing import FRAMING_HEADER, PLAIN, offered
from kvstore.wire.plain_channel import PlainChannel

GONE_STATUS = 400
"""For the response that aiohttp requires even though the client is gone."""
_LINGER_SECONDS = 0.25  # short, because an idle blocking client never responds to a close frame


async def upgrade(websocket: web.WebSocketResponse, request: web.Request) -> bool:
    """Accept the upgrade. Returns False if the client has disconnected, as after a pause of this process."""
    try:
        await websocket.prepare(request)
    except ConnectionResetError:
        return False
    return True


async def accept_channel(
    websocket: web.WebSocketResponse, request: web.Request, *, message_bytes_max: int
) -> Channel | None:
    """Upgrade, to plain framing if offered, or return None. The handler must end the connection before it returns."""
    if not offered(request.headers):
        return WebSocketChannel(websocket, request.transport) if await upgrade(websocket, request) else None
    websocket.headers[FRAMING_HEADER] = PLAIN
    if not await upgrade(websocket, request) or request.transport is None or request.transport.is_closing():
        return None
    return PlainChannel(request.transport, message_bytes_max=message_bytes_max, linger_seconds=_LINGER_SECONDS)

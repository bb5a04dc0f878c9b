"""Upgrades an incoming HTTP request to a WebSocket."""

from __future__ import annotations

from aiohttp import web

GONE_STATUS = 400
"""For the response that aiohttp requires even though the client is gone."""


async def upgrade(websocket: web.WebSocketResponse, request: web.Request) -> bool:
    """Accept the upgrade. Returns False if the client has disconnected, as after a pause of this process."""
    try:
        await websocket.prepare(request)
    except ConnectionResetError:
        return False
    return True

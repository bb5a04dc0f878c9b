"""Gives access to the HTTP response of a WebSocket handshake, which aiohttp's `ws_connect` does not expose."""

from contextvars import ContextVar

import aiohttp

_responses: ContextVar[list[aiohttp.ClientResponse]] = ContextVar("responses")


def recorded_responses() -> list[aiohttp.ClientResponse]:
    """Call before `ws_connect`. The list receives the response that upgrades this task's connection."""
    responses: list[aiohttp.ClientResponse] = []
    _responses.set(responses)
    return responses


async def record_response(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """A middleware for the session."""
    response = await send(request)
    if response.status == 101:
        _responses.get().append(response)
    return response

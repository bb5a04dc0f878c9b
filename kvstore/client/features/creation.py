"""Creates a keyspace through a node's REST API. The request is idempotent, so it is repeated after any lost answer."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec

from kvstore.base.errors import Code, Forbidden, KVError, NotFound, Unavailable
from kvstore.client.connection import ConnectionLost
from kvstore.client.dispatch.runtime import Runtime
from kvstore.client.keyspaces import Keyspaces, KeyspaceState
from kvstore.client.network.link import Link
from kvstore.client.retry import backoff_seconds, error_of, final_error

ATTEMPT_SECONDS = 3.0  # then another node is asked; grows with each attempt

type Put = Callable[[str, str], Awaitable[tuple[int, bytes]]]


class _Answer(msgspec.Struct):
    """What matters in the keyspace's document, or in an error's."""

    number: int = 0
    code: str = ""
    detail: str = ""
    reason: str = ""
    definite: bool = True


async def create(keyspaces: Keyspaces, name: str, seconds: float) -> KeyspaceState:
    """Return the keyspace's state, once this client has its routes and they name a leader. Raises KVError."""
    runtime = keyspaces.state(name).runtime
    runtime.checked()
    put: Put | None = getattr(runtime.connections.connector, "put", None)
    if put is None:
        raise TypeError("the client's custom connector has no `put` method, which create_keyspace needs")
    deadline = runtime.loop.time() + seconds
    number = await _request(runtime, put, deadline)
    while (left := deadline - runtime.loop.time()) > 0:
        state = keyspaces.state(name)
        with suppress(NotFound, Unavailable):  # the state may be that of a deleted keyspace, or the node behind
            routes = await state.runtime.dispatcher.fresh_routes(left)
            if routes and all(route.keyspace >= number and route.leader for route in routes):
                return state
        if (denial := runtime.connections.nodes.denial()) is not None:
            raise final_error(denial, uncertain=True)
    raise final_error(Unavailable(f"keyspace {name!r} was created, but has no leader yet"), uncertain=True)


async def _request(runtime: Runtime, put: Put, deadline: float) -> int:
    """Return the keyspace's number. Only connected nodes are asked: they are known to be of the client's cluster."""
    attempts, uncertain, failed = 0, False, None
    while True:
        attempts += 1
        link = None
        try:
            link = await _connected(runtime, deadline, but=failed)
            seconds = min(ATTEMPT_SECONDS * attempts, deadline - runtime.loop.time())
            return await _attempt(put, link.address, runtime.keyspace, seconds)
        except KVError as error:
            uncertain, failed = uncertain or not error.definite, link
            pause = backoff_seconds(attempts, error.retry_after_ms, runtime.rng)
            if link is None or error.is_final or runtime.loop.time() + pause >= deadline:
                raise final_error(error, uncertain=uncertain) from None
        await asyncio.sleep(pause)


async def _connected(runtime: Runtime, deadline: float, *, but: Link | None) -> Link:
    nodes = runtime.connections.nodes
    if but is not None:
        for link in nodes:
            link.wake()
    while not (links := [link for link in nodes.to_ask() if link.is_open]):
        with suppress(NotFound, Forbidden):
            await runtime.checked().fresh_routes(deadline - runtime.loop.time())
        if (denial := nodes.denial()) is not None:
            raise denial
    return next((link for link in links if link is not but), links[0])


async def _attempt(put: Put, address: str, name: str, seconds: float) -> int:
    try:
        async with asyncio.timeout(seconds):
            status, body = await put(address, f"/v1/keyspaces/{name}")
        answer = msgspec.json.decode(body, type=_Answer)
    except (ConnectionLost, TimeoutError, msgspec.DecodeError) as error:
        raise Unavailable(f"{address} gave no valid answer: {str(error) or 'timed out'}", definite=False) from None
    if status < 300 and answer.number:
        return answer.number
    if answer.code not in Code.__members__:
        raise Unavailable(f"{address} answered with HTTP {status}", definite=False)
    raise error_of(Code[answer.code], answer.detail, definite=answer.definite, reason=answer.reason)

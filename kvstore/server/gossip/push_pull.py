"""Full state exchange over TCP, used to join a cluster and to repair lost datagrams.

    dialer                            listener      (after the handshake, purpose GOSSIP)
      full state                  ->
                                  <-  full state
      items the listener lacks    ->
                                  <-  items the dialer lacks

The full state holds all members, the highest datagram numbers seen (see authentication) and the piggyback bucket
digests. A connection that closes right after the handshake is a TCP liveness probe.

Invariant: nothing is merged before the peer is authenticated.
Invariant: exchanges are bounded in duration and concurrency. An interrupted exchange leaves a valid, partial merge.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Annotated, Any, Protocol

import aiohttp
import msgspec
from aiohttp import WSMsgType, web

from kvstore.server.gossip.authentication import BOOTS_MAX
from kvstore.server.gossip.member import Member
from kvstore.server.transport.dial import PATHS, dial, let_go, set_socket_options
from kvstore.server.transport.frames import WEBSOCKET_BYTES_MAX, Assembler, FrameError, cut
from kvstore.server.transport.hello import (
    Fault,
    HelloError,
    Identity,
    Purpose,
    WebSocket,
    fault_of,
    greet_as_listener,
    refuse,
)
from kvstore.server.transport.peer_dialer import PLAINTEXT, PeerDialer
from kvstore.server.transport.protocol import PeerHello
from kvstore.server.transport.quiet_log import QuietLog
from kvstore.server.transport.settings import TransportSettings
from kvstore.server.transport.upgrade import GONE_STATUS, upgrade

log = logging.getLogger(__name__)

FULL_STATE_VERSION = 1
EXCHANGE_SECONDS_MAX = 5.0
SERVED_MAX = 64  # concurrent inbound connections, mostly liveness probes
EXCHANGES_MAX = 16  # concurrent inbound exchanges; each may hold several MiB
DIALS_MAX = 8
PIGGYBACK_ITEMS_MAX = 65_536
_ADVICE = {
    Fault.DUPLICATE_NAME: (
        "start one of them with a different --name, or free the name of a permanently lost node with `kvctl node "
        "remove NAME`"
    ),
    Fault.CLUSTER_MISMATCH: "that address belongs to another cluster: check --join and --initial-cluster",
    Fault.SECRET_MISMATCH: "check --cluster-secret-file and --secret-mode on both nodes",
}
_EXPECTED_FAULTS = (Fault.NODE_MISMATCH, Fault.OWN_NODE, Fault.LEAVING, Fault.BUSY)
"""Expected faults: a reassigned address, a seed that resolves to this node, or a stopping or busy peer."""
SETTINGS = TransportSettings(hello_seconds_max=3.0, farewell_seconds_max=0.3)

_Count = Annotated[int, msgspec.Meta(ge=0)]
_Boots = Annotated[int, msgspec.Meta(ge=0, le=BOOTS_MAX)]
_Node = Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]


class FullState(msgspec.Struct, array_like=True):
    """A node's complete gossip state."""

    version: int
    members: Annotated[list[Member], msgspec.Meta(max_length=16_384)]
    seen: Annotated[list[tuple[_Node, _Boots, _Count]], msgspec.Meta(max_length=16_384)] = []
    buckets: Annotated[bytes, msgspec.Meta(max_length=4_096)] = b""  # piggyback bucket digests


class StateExchanger(Protocol):
    """Provides the local state and merges a peer's."""

    def tell(self) -> FullState: ...
    def hear(self, state: FullState) -> None: ...
    def lacking(self, buckets: bytes) -> list[msgspec.Raw]:
        """Return the items that a peer with these digests may lack, up to one message."""

    def receive_payload(self, items: Sequence[msgspec.Raw]) -> None: ...


_encode = msgspec.msgpack.Encoder().encode
_decode_state = msgspec.msgpack.Decoder(FullState).decode
_decode_items = msgspec.msgpack.Decoder(
    Annotated[list[msgspec.Raw], msgspec.Meta(max_length=PIGGYBACK_ITEMS_MAX)]
).decode
_MALFORMED = (msgspec.DecodeError, UnicodeDecodeError, RecursionError, FrameError)


class PushPull:
    """The push-pull client and server of one node."""

    def __init__(
        self, identity: Identity, exchanger: StateExchanger, secrets: Sequence[bytes], *, dialer: PeerDialer = PLAINTEXT
    ) -> None:
        self._dialer = dialer
        self._identity = identity
        self._exchanger = exchanger
        self._secrets = tuple(secrets)
        self._quiet = QuietLog(log)
        self._served: dict[asyncio.Task[Any], web.Request] = {}
        self._dialing = 0
        self._exchanging = 0  # inbound exchanges in progress
        self._open = False
        self.done = 0
        self.failed = 0

    def routes(self) -> list[web.RouteDef]:
        """To be added to the node's application before it starts. Until `start` they answer 503."""
        return [web.get(PATHS[Purpose.GOSSIP], self._serve)]

    def start(self) -> None:
        self._open = True

    def set_secrets(self, secrets: Sequence[bytes]) -> None:
        self._secrets = tuple(secrets)

    async def close(self) -> None:
        """Abort inbound connections. The caller cancels its own outbound exchanges."""
        self._open = False
        tasks = list(self._served)
        for request in self._served.values():
            _abort(request)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    # -- client

    async def exchange(self, address: str, *, node: str = "") -> bool:
        """Exchange state with `node` (any node if empty) at `address`. Returns whether the exchange completed."""
        try:
            async with asyncio.timeout(EXCHANGE_SECONDS_MAX), self._dialed(address, node) as websocket:
                await _send(websocket, _encode(self._exchanger.tell()))
                state = await _receive_state(websocket)
                self._exchanger.hear(state)
                await _send(websocket, _encode(self._exchanger.lacking(state.buckets)))
                self._exchanger.receive_payload(await _receive_items(websocket))
        except HelloError as error:
            self._log_refusal(error, address)
        except (ConnectionError, aiohttp.ClientError, TimeoutError) as error:
            log.debug("push-pull with %s failed: %s", address, error or type(error).__name__)
        else:
            self.done += 1
            self._quiet.forget(address)
            return True
        self.failed += 1
        return False

    async def answers(self, address: str, *, node: str, seconds_max: float) -> bool:
        """Whether `node` completes a handshake at `address`."""
        try:
            async with asyncio.timeout(seconds_max), self._dialed(address, node):
                return True
        except HelloError as error:
            self._log_refusal(error, address)
        except ConnectionError, aiohttp.ClientError, TimeoutError:
            pass
        return False

    @asynccontextmanager
    async def _dialed(self, address: str, node: str) -> AsyncIterator[WebSocket]:
        if self._dialing >= DIALS_MAX:
            raise ConnectionError("too many concurrent push-pull exchanges")
        self._dialing += 1
        try:
            async with dial(
                address,
                node=node,
                purpose=Purpose.GOSSIP,
                identity=self._identity,
                secrets=self._secrets,
                settings=SETTINGS,
                dialer=self._dialer,
            ) as dialed:
                yield dialed.websocket
        finally:
            self._dialing -= 1

    # -- server

    async def _serve(self, request: web.Request) -> web.StreamResponse:
        if not self._open or len(self._served) >= SERVED_MAX:
            raise web.HTTPServiceUnavailable(text="the node is not accepting gossip connections")
        websocket = web.WebSocketResponse(
            compress=False, max_msg_size=WEBSOCKET_BYTES_MAX, timeout=SETTINGS.farewell_seconds_max
        )
        if not await upgrade(websocket, request):
            return web.Response(status=GONE_STATUS)
        task = asyncio.current_task()
        assert task is not None
        self._served[task] = request
        try:
            set_socket_options(websocket)
            async with asyncio.timeout(EXCHANGE_SECONDS_MAX):
                await greet_as_listener(
                    websocket, self._identity, self._secrets, purpose=Purpose.GOSSIP, admit=self._admit
                )
                await self._answer(websocket)
        except TimeoutError:
            await self._refuse(websocket, request, HelloError(Fault.TOO_SLOW, "the push-pull exchange timed out"))
        except HelloError as error:
            await self._refuse(websocket, request, error)
        except ConnectionError, aiohttp.ClientError:
            pass  # the peer disconnected and will retry
        finally:
            del self._served[task]
            _abort(request)
            let_go(websocket)
        return websocket

    async def _answer(self, websocket: WebSocket) -> None:
        part = await _receive_part(websocket)  # buffer only one part before the concurrency check
        if self._exchanging >= EXCHANGES_MAX:
            raise HelloError(Fault.BUSY, "too many concurrent push-pull exchanges")
        self._exchanging += 1
        try:
            state = await _receive_state(websocket, part)
            await _send(websocket, _encode(self._exchanger.tell()))
            self._exchanger.hear(state)
            items = await _receive_items(websocket)
            await _send(websocket, _encode(self._exchanger.lacking(state.buckets)))
            self._exchanger.receive_payload(items)
            await websocket.receive()  # wait for the dialer to close
        finally:
            self._exchanging -= 1

    def _admit(self, _: PeerHello) -> None:
        if not self._open:
            raise HelloError(Fault.LEAVING, "the node is shutting down")

    async def _refuse(self, websocket: web.WebSocketResponse, request: web.Request, error: HelloError) -> None:
        self._log_refusal(error, f"a connection from {request.remote}")
        if not error.remote:
            await refuse(websocket, error.fault, error.text, seconds_max=SETTINGS.farewell_seconds_max)

    def _log_refusal(self, error: HelloError, whom: str) -> None:
        """Log at most once a minute, because misconfigured peers keep retrying."""
        if error.fault in _EXPECTED_FAULTS:
            log.debug("%s: %s", whom, error)
            return
        me = f"{self._identity.name} at {self._identity.address}"
        said = f"{whom} refused this node ({me})" if error.remote else f"this node ({me}) refused {whom}"
        advice = _ADVICE.get(error.fault)
        text = f"gossip: {said}: {error}" + (f"; {advice}" if advice else "")
        self._quiet.warn(f"{whom} {error.fault}", text, now=asyncio.get_running_loop().time())


MakePushPull = Callable[[Identity, StateExchanger, Sequence[bytes]], PushPull]


async def _send(websocket: WebSocket, message: bytes) -> None:
    for part in cut(message):
        await websocket.send_bytes(part)


async def _receive_part(websocket: WebSocket) -> bytes:
    """Raises HelloError if the peer closed with a fault code, or ConnectionError for any other close."""
    message = await websocket.receive()
    if message.type is WSMsgType.BINARY:
        part: bytes = message.data
        return part
    if (refusal := fault_of(message)) is not None:
        raise refusal
    raise ConnectionResetError("the peer has closed the connection")


async def _receive(websocket: WebSocket, part: bytes | None = None) -> bytes:
    """Receive a complete message. `part` is its first part, if already read."""
    assembler = Assembler()
    while True:
        try:
            whole = assembler.feed(await _receive_part(websocket) if part is None else part)
        except FrameError as error:
            raise HelloError(Fault.MALFORMED, str(error)) from None
        if whole is not None:
            return whole
        part = None


async def _receive_state(websocket: WebSocket, part: bytes | None = None) -> FullState:
    try:
        state = _decode_state(await _receive(websocket, part))
    except _MALFORMED as error:
        raise HelloError(Fault.MALFORMED, f"malformed push-pull state: {error}"[:100]) from None
    if state.version != FULL_STATE_VERSION:
        raise HelloError(Fault.PROTOCOL_MISMATCH, f"unsupported push-pull state version {state.version}")
    return state


async def _receive_items(websocket: WebSocket) -> list[msgspec.Raw]:
    try:
        items: list[msgspec.Raw] = _decode_items(await _receive(websocket))
    except _MALFORMED as error:
        raise HelloError(Fault.MALFORMED, f"malformed push-pull payload: {error}"[:100]) from None
    return items


def _abort(request: web.Request) -> None:
    if request.transport is not None:
        request.transport.abort()

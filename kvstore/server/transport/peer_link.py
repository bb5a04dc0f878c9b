"""Implements `PeerTransport` over WebSockets, with one Raft connection per pair of nodes.

The node with the lower id dials. The other dials only if the peer does not know it (it is new or was removed). A keeper
task per peer reconnects and detects crashes: while disconnected, *both* sides try TCP connects with backoff and report
the peer gone on a refusal. This detects a killed process quickly without mistaking a partition for one.

Invariant: each peer has at most one active connection. A new one replaces the old, since a peer dials only after losing
           its connection or restarting.
Invariant: the handler is never called before `start` or after `close`.

Called by: kvstore/node, which mounts `routes()`, calls `identify` and passes the transport to the host.
"""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any

from aiohttp import web

from kvstore.base.health import Vitals
from kvstore.base.tasks import Tasks, report_bug
from kvstore.server.transport.backoff import Backoff
from kvstore.server.transport.connection import LinkStats, PeerConnection
from kvstore.server.transport.crash_detection import Reach, probe
from kvstore.server.transport.dial import PATHS, Dialed, TlsFailed, dial, let_go, packet_bytes, set_socket_options
from kvstore.server.transport.frames import WEBSOCKET_BYTES_MAX
from kvstore.server.transport.hello import Fault, HelloError, Identity, Purpose, greet_as_listener, refuse
from kvstore.server.transport.peer_dialer import PLAINTEXT, PeerDialer
from kvstore.server.transport.protocol import GroupMessage, PeerHandler, PeerHello
from kvstore.server.transport.quiet_log import QuietLog
from kvstore.server.transport.settings import TransportSettings
from kvstore.server.transport.snapshot_stream import SnapshotReceiver, SnapshotSender
from kvstore.server.transport.upgrade import GONE_STATUS, accept_channel, upgrade
from kvstore.wire.channel import Channel, WebSocketChannel

log = logging.getLogger(__name__)

_WAITS_BEFORE_DIAL = 3
"""Backoff periods that the higher-id node waits to be dialled, before assuming that the peer does not know it."""


class _Peer:
    """The state of one peer node."""

    __slots__ = ("address", "backoff", "boot", "changed", "connection", "keeper", "node", "stats")

    def __init__(self, node: str, backoff: Backoff) -> None:
        self.node = node
        self.address: str | None = None  # None = an inbound peer not listed in `set_peers`
        self.boot = ""  # of its last hello
        self.connection: PeerConnection | None = None
        self.keeper: asyncio.Task[None] | None = None
        self.backoff = backoff
        self.changed = asyncio.Event()  # address or connection
        self.stats = LinkStats()


class WebSocketTransport:
    """See protocol.PeerTransport. `rng` is used only for backoff jitter."""

    def __init__(
        self,
        *,
        secrets: Sequence[bytes] = (),
        rng: random.Random | None = None,
        settings: TransportSettings | None = None,
        identity: Identity | None = None,
        dialer: PeerDialer = PLAINTEXT,
    ) -> None:
        self._dialer = dialer
        self._secrets = tuple(secrets)
        self._rng = rng or random.Random()
        self._settings = settings or TransportSettings()
        self._identity = identity
        self._handler: PeerHandler | None = None
        self._addresses: dict[str, str] = {}
        self._peers: dict[str, _Peer] = {}
        self._greetings: dict[asyncio.Task[Any], web.Request] = {}  # not yet authenticated
        self._tasks = Tasks()
        self._closed = False
        self._quiet = QuietLog(log)
        self._snapshot_sender = SnapshotSender(self._settings, self._dial_for_snapshot)
        self._snapshot_receiver = SnapshotReceiver(self._settings)

    # -- setting up

    def routes(self) -> list[web.RouteDef]:
        """To be added to the node's application before it starts. Until `start` they answer 503."""
        return [
            web.get(PATHS[Purpose.RAFT], self._serve_raft),
            web.get(PATHS[Purpose.SNAPSHOT], self._serve_snapshot),
        ]

    def identify(self, identity: Identity) -> None:
        """Set this node's identity. Call before `start`, once the cluster is known."""
        assert self._handler is None
        self._identity = identity

    def set_secrets(self, secrets: Sequence[bytes]) -> None:
        """Set the accepted secrets; the first signs our proofs. Open connections are unaffected."""
        self._secrets = tuple(secrets)

    async def start(self, handler: PeerHandler) -> None:
        assert self._handler is None
        assert not self._closed
        assert self._identity is not None
        self._handler = handler
        self._tasks.spawn(self._beat(), "peer-beats")
        self.set_peers(self._addresses)

    def set_peers(self, addresses: Mapping[str, str]) -> None:
        own = self._identity.node if self._identity else ""
        self._addresses = {node: address for node, address in addresses.items() if node != own}
        if self._handler is None or self._closed:
            return
        for peer in [peer for peer in self._peers.values() if peer.address and peer.node not in self._addresses]:
            self._forget(peer)
        for node, address in self._addresses.items():
            peer = self._peer(node)
            if peer.address == address:
                continue
            peer.address = address
            peer.backoff.reset()
            peer.changed.set()
            if peer.keeper is None:
                peer.keeper = self._tasks.spawn(self._keep(peer), f"peer-keeper {node[:8]}")

    # -- use

    def send(self, node: str, messages: list[GroupMessage], *, at_once: bool = False) -> bool:
        peer = self._peers.get(node)
        if peer is None:
            return False
        if peer.connection is None:
            peer.stats.messages_dropped += len(messages)
            return False
        return peer.connection.send(messages, at_once=at_once)

    def send_removed(self, node: str, group: int, replica_id: int) -> None:
        peer = self._peers.get(node)
        if peer is not None and peer.connection is not None:
            peer.connection.send_removed(group, replica_id)

    def send_vitals(self, node: str, vitals: Vitals) -> None:
        peer = self._peers.get(node)
        if peer is not None and peer.connection is not None:
            peer.connection.send_vitals(vitals)

    def connected(self, node: str) -> bool:
        peer = self._peers.get(node)
        return peer is not None and peer.connection is not None and peer.connection.open

    def heard(self, node: str) -> int:
        peer = self._peers.get(node)
        return 0 if peer is None else peer.stats.heard

    def delays(self, node: str) -> int:
        peer = self._peers.get(node)
        return 0 if peer is None or peer.connection is None else peer.connection.delays

    def stats(self) -> dict[str, LinkStats]:
        """Per node id; live objects, for reading only."""
        return {node: peer.stats for node, peer in self._peers.items()}

    def queued_bytes(self, node: str) -> int:
        """Bytes queued for the node."""
        peer = self._peers.get(node)
        return peer.connection.queued_bytes if peer is not None and peer.connection is not None else 0

    def set_snapshot_rate(self, bytes_per_second: int) -> None:
        self._snapshot_sender.set_rate(bytes_per_second)

    async def send_snapshot(
        self, node: str, header: bytes, read_chunk: Callable[[int], Awaitable[bytes | None]]
    ) -> None:
        await self._snapshot_sender.send(node, header, read_chunk)

    async def close(self) -> None:
        """Close all connections and stop all tasks. Call before stopping the HTTP server."""
        if self._closed:
            return
        self._closed = True
        connections = [peer.connection for peer in self._peers.values() if peer.connection is not None]
        for connection in connections:
            connection.stop(Fault.LEAVING, "the node is shutting down")
        for request in self._greetings.values():
            _abort(request)
        await self._snapshot_sender.close()
        await self._snapshot_receiver.close()
        for connection in connections:
            await connection.wait_ended()
        await self._tasks.close()

    # -- peers

    def _peer(self, node: str) -> _Peer:
        peer = self._peers.get(node)
        if peer is None:
            settings = self._settings
            backoff = Backoff(
                seconds_min=settings.backoff_seconds_min, seconds_max=settings.backoff_seconds_max, rng=self._rng
            )
            peer = self._peers[node] = _Peer(node, backoff)
        return peer

    def _forget(self, peer: _Peer) -> None:
        del self._peers[peer.node]
        if peer.connection is not None:
            peer.connection.stop(Fault.LEAVING, "removed from this node's peer set")
        elif peer.keeper is not None:
            peer.keeper.cancel()
        peer.address = None

    async def _keep(self, peer: _Peer) -> None:
        """Redial or wait to be dialled, probing for a crash meanwhile, until the peer is removed."""
        assert self._handler is not None and self._identity is not None
        settings, lower = self._settings, self._identity.node < peer.node
        pause = linger = 0.0
        waited = 0  # times the peer was listening but did not dial us
        while peer.address is not None and not self._closed:
            peer.changed.clear()
            if peer.connection is not None:
                pause, linger, waited = await self._until_down(peer), settings.probe_linger_seconds, 0
                continue
            reach = await probe(peer.address, seconds_max=settings.probe_seconds_max, linger=linger)
            linger = 0.0
            if peer.connection is not None or self._closed:
                continue
            if reach is Reach.REFUSED:
                self._tell_gone(peer)
            elif not lower and waited < _WAITS_BEFORE_DIAL:
                waited += reach is Reach.OPEN
            else:
                waited = 0
                if pause:
                    await self._pause(peer, pause)
                lived = await self._dial(peer)
                if lived is not None:
                    pause, linger = self._pause_after(peer, lived), settings.probe_linger_seconds
                    continue
            await self._pause(peer, peer.backoff.next())
            pause = 0.0

    async def _until_down(self, peer: _Peer) -> float:
        loop = asyncio.get_running_loop()
        began = loop.time()
        while peer.connection is not None:
            peer.changed.clear()
            await peer.changed.wait()
        return self._pause_after(peer, loop.time() - began)

    def _pause_after(self, peer: _Peer, lived: float) -> float:
        """The redial delay in seconds, given the last connection's lifetime: 0 unless it flaps."""
        if lived >= self._settings.steady_seconds:
            peer.backoff.reset()
            return 0.0
        return peer.backoff.next()

    async def _pause(self, peer: _Peer, seconds: float) -> None:
        """Wait until the delay elapses, the address changes or the peer connects."""
        try:
            async with asyncio.timeout(seconds):
                await peer.changed.wait()
        except TimeoutError:
            pass

    async def _dial(self, peer: _Peer) -> float | None:
        """Connect and run until closed. Returns the lifetime in seconds, or None if the dial failed."""
        address, loop = peer.address, asyncio.get_running_loop()
        if address is None or peer.connection is not None or self._closed:
            return None
        assert self._identity is not None
        try:
            async with dial(
                address,
                node=peer.node,
                purpose=Purpose.RAFT,
                identity=self._identity,
                secrets=self._secrets,
                settings=self._settings,
                dialer=self._dialer,
            ) as dialed:
                if peer.address != address or peer.connection is not None or self._closed:
                    return None
                began = loop.time()
                await self._carry(dialed.channel, dialed.hello, dialed.cut)
                return loop.time() - began
        except HelloError as error:
            self._log_refusal(error, f"node {peer.node[:8]} at {address}")
            if error.fault is not Fault.WRONG_DIALER:
                peer.backoff.slow_down()
        except TlsFailed as error:
            self._warn(peer.node, f"{error}; check --tls-mode and the certificates on both nodes")
        except ConnectionError as error:
            log.debug("can't connect to node %s: %s", peer.node[:8], error)
        return None

    def _dial_for_snapshot(self, node: str) -> AbstractAsyncContextManager[Dialed]:
        assert self._identity is not None
        address = self._addresses.get(node)
        if address is None:
            raise ConnectionError(f"the address of node {node[:8]} is not known")
        return dial(
            address,
            node=node,
            purpose=Purpose.SNAPSHOT,
            identity=self._identity,
            secrets=self._secrets,
            settings=self._settings,
            heartbeat=self._settings.snapshot_heartbeat_seconds,
            dialer=self._dialer,
        )

    # -- connections

    async def _serve_raft(self, request: web.Request) -> web.StreamResponse:
        return await self._serve(request, Purpose.RAFT)

    async def _serve_snapshot(self, request: web.Request) -> web.StreamResponse:
        return await self._serve(request, Purpose.SNAPSHOT)

    async def _serve(self, request: web.Request, purpose: Purpose) -> web.StreamResponse:
        settings, handler = self._settings, self._handler
        if handler is None or self._closed or len(self._greetings) >= settings.greetings_max:
            raise web.HTTPServiceUnavailable(text="the node is not accepting peer connections")
        websocket = web.WebSocketResponse(
            compress=False,
            max_msg_size=WEBSOCKET_BYTES_MAX,
            timeout=settings.farewell_seconds_max,
            heartbeat=settings.snapshot_heartbeat_seconds if purpose is Purpose.SNAPSHOT else None,
            autoping=purpose is not Purpose.RAFT,  # its channel must see pongs
        )
        if purpose is Purpose.RAFT:
            channel = await accept_channel(websocket, request, message_bytes_max=WEBSOCKET_BYTES_MAX)
        else:  # the channel's pongs keep the sender's heartbeat going while a chunk arrives
            channel = WebSocketChannel(websocket, request.transport) if await upgrade(websocket, request) else None
        if channel is None:
            return web.Response(status=GONE_STATUS)
        try:
            set_socket_options(websocket)
            hello = await self._greet(channel, purpose, request)
            if hello is not None and purpose is Purpose.RAFT:
                await self._carry(channel, hello, lambda: _abort(request))
            elif hello is not None:
                await self._snapshot_receiver.serve(websocket, hello.node, handler)
        except AssertionError as error:
            report_bug("failed to handle a snapshot", error)
        finally:
            _abort(request)
            let_go(websocket)
        return websocket

    async def _greet(self, channel: Channel, purpose: Purpose, request: web.Request) -> PeerHello | None:
        """Run an inbound handshake. Returns the peer's hello, or None if rejected."""
        assert self._identity is not None
        task = asyncio.current_task()
        assert task is not None
        self._greetings[task] = request
        try:
            async with asyncio.timeout(self._settings.hello_seconds_max):
                return await greet_as_listener(
                    channel, self._identity, self._secrets, purpose=purpose, admit=partial(self._admit, purpose)
                )
        except TimeoutError:
            refusal = HelloError(Fault.TOO_SLOW, "the handshake timed out")
        except HelloError as error:
            refusal = error
        except ConnectionError:
            return None
        finally:
            del self._greetings[task]
        self._log_refusal(refusal, f"a connection from {request.remote}")
        if not refusal.remote:
            await refuse(channel, refusal.fault, refusal.text, seconds_max=self._settings.farewell_seconds_max)
        return None

    def _admit(self, purpose: Purpose, hello: PeerHello) -> None:
        """The final admission check for an authenticated node. Raises HelloError."""
        assert self._identity is not None
        if self._closed:
            raise HelloError(Fault.LEAVING, "the node is shutting down")
        if purpose is Purpose.RAFT and hello.node > self._identity.node and hello.node in self._addresses:
            raise HelloError(Fault.WRONG_DIALER, "this node has the lower id and opens the connection")
        stranger = purpose is Purpose.RAFT and hello.node not in self._peers
        if stranger and len(self._peers) >= self._settings.peers_max:
            raise HelloError(Fault.BUSY, "too many peers")

    async def _carry(self, channel: Channel, hello: PeerHello, cut: Callable[[], None]) -> None:
        """Make the connection active and run it until it closes."""
        assert self._handler is not None
        peer = self._peer(hello.node)
        connection = PeerConnection(channel, hello, cut, self._settings, peer.stats, padding=packet_bytes(channel))
        if peer.connection is not None:
            peer.connection.stop(Fault.REPLACED, "replaced by a new connection from the same node")
        peer.connection = connection
        peer.boot = hello.boot
        peer.stats.connects += 1
        peer.changed.set()
        self._quiet.forget(peer.node)
        log.info("connected to %s (node %s, boot %s)", hello.name, hello.node[:8], hello.boot[:8])
        try:
            self._handler.on_peer_up(hello.node, hello.boot, hello.wall_ms)
            await connection.run(self._handler)
        except Exception as error:
            report_bug("failed to handle a peer message", error)
        finally:
            if peer.connection is connection:
                peer.connection = None
                peer.changed.set()
            if peer.address is None and peer.connection is None and self._peers.get(peer.node) is peer:
                del self._peers[peer.node]
        self._log_end(connection)

    def _tell_gone(self, peer: _Peer) -> None:
        assert self._handler is not None
        try:
            self._handler.on_peer_gone(peer.node)
        except Exception as error:
            report_bug("failed to handle a peer crash", error)

    async def _beat(self) -> None:
        while True:
            await asyncio.sleep(self._settings.beat_seconds)
            for peer in list(self._peers.values()):
                if peer.connection is not None:
                    peer.connection.beat()

    def _log_end(self, connection: PeerConnection) -> None:
        ending, name = connection.ending, connection.hello.name
        if ending is None:
            log.info("the connection with %s closed", name)
        elif ending.fault is Fault.LEAVING:
            log.info("the connection with %s closed: %s", name, ending)
        else:
            who = "the peer" if ending.remote else "this node"
            self._warn(connection.hello.node, f"the connection with {name} was closed by {who}: {ending}")

    def _log_refusal(self, error: HelloError, whom: str) -> None:
        if error.fault is Fault.WRONG_DIALER:
            log.debug("%s: %s", whom, error)  # expected: the other side will dial
        elif error.remote:
            self._warn(f"{whom} {error.fault}", f"{whom} refused this node: {error}")
        else:
            self._warn(f"{whom} {error.fault}", f"this node refused {whom}: {error}")

    def _warn(self, key: str, text: str) -> None:
        self._quiet.warn(key, text, now=asyncio.get_running_loop().time())


def _abort(request: web.Request) -> None:
    if request.transport is not None:
        request.transport.abort()

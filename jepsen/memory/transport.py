"""An in-process transport with seeded faults, for simulations and tests.

It implements `transport.protocol`, like TCP. Delivery is ordered within a connection, and data in flight survives the
sender's crash. Data sent into a partition arrives late if the partition heals in time; otherwise the connection times
out. Only a dead process triggers crash detection. `loss` drops whole frames, as a full queue would.

Invariant: time comes from the loop and randomness from the given generator, so runs on a virtual loop are reproducible.
Invariant: frames pass through the real codec, so nodes never share objects.
"""

import asyncio
import contextvars
import random
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial

from kvstore.base.health import Vitals
from kvstore.base.rate_limit import TokenBucket
from kvstore.server.transport.backoff import Backoff
from kvstore.server.transport.frames import Removed, decode, encode, message_bytes_max
from kvstore.server.transport.hello import Identity
from kvstore.server.transport.protocol import GroupMessage, PeerHandler, SnapshotRefused
from kvstore.server.transport.settings import TransportSettings


@dataclass(slots=True, kw_only=True)
class LatencyModel:
    """Frame delay and loss. May be changed at any time."""

    latency_seconds_min: float = 0.0002
    latency_seconds_max: float = 0.001
    loss: float = 0.0  # probability per frame


class MemoryNetwork:
    """The simulated nodes and the links between them."""

    def __init__(
        self,
        rng: random.Random,
        *,
        latency_model: LatencyModel | None = None,
        settings: TransportSettings | None = None,
    ) -> None:
        self.rng = rng
        self.latency_model = latency_model or LatencyModel()
        self.settings = settings or TransportSettings()
        self._listening: dict[str, MemoryTransport] = {}  # by address
        self._cuts: dict[tuple[str, str], None] = {}  # (from node, to node), a dict for its order
        self._ends: dict[_End, None] = {}  # all open ones

    def transport(self, identity: Identity, address: str) -> MemoryTransport:
        """Create a transport that listens from `start` to `close` or `kill`. It replaces any at that address."""
        return MemoryTransport(self, identity, address)

    def cut(self, sources: Iterable[str], targets: Iterable[str]) -> None:
        """Block traffic in one direction, from the source node ids to the targets."""
        targets = list(targets)
        self._cuts.update({(source, target): None for source in sources for target in targets if source != target})
        for end in list(self._ends):
            if self.is_cut(end.peer_node, end.owner.node):
                end.expect_silence()

    def partition(self, one_side: Iterable[str], other_side: Iterable[str]) -> None:
        """Cut both ways."""
        one_side, other_side = list(one_side), list(other_side)
        self.cut(one_side, other_side)
        self.cut(other_side, one_side)

    def heal(self) -> None:
        """Remove all cuts and deliver the delayed data of connections that are still open."""
        self._cuts.clear()
        for end in list(self._ends):
            end.release()

    def uncut(self, source: str, target: str) -> None:
        """Remove only this cut."""
        self._cuts.pop((source, target), None)
        for end in list(self._ends):
            if end.peer_node == source and end.owner.node == target:
                end.release()

    def is_cut(self, source: str, target: str) -> bool:
        return (source, target) in self._cuts

    def latency(self, source: str, target: str) -> float:
        """The delay in seconds for data sent now."""
        latency_model = self.latency_model
        return self.rng.uniform(latency_model.latency_seconds_min, latency_model.latency_seconds_max)

    def loses(self, source: str, target: str) -> bool:
        """Whether a frame sent now is lost."""
        return self.latency_model.loss > 0 and self.rng.random() < self.latency_model.loss

    def ends_of(self, transport: MemoryTransport) -> list[_End]:
        """The open endpoints."""
        return [end for end in self._ends if end.owner is transport]

    def at(self, address: str) -> MemoryTransport | None:
        return self._listening.get(address)

    def listen(self, transport: MemoryTransport) -> None:
        self._listening[transport.address] = transport

    def unlisten(self, transport: MemoryTransport) -> None:
        if self._listening.get(transport.address) is transport:
            del self._listening[transport.address]


class _End:
    """One endpoint of a connection, with its inbound data in flight."""

    def __init__(self, owner: MemoryTransport, peer: MemoryTransport) -> None:
        self.owner = owner
        self.peer_node = peer.node
        self.peer_boot = peer.identity.boot
        self.peer_wall_ms = peer.identity.wall_ms()
        self.other: _End | None = None
        self.open = True
        self.in_flight_bytes = 0
        self._network = owner.network
        self._loop = asyncio.get_running_loop()
        self._last_arrival = 0.0
        self._lane: deque[tuple[Callable[[], None], int]] = deque()  # a loop may swap timers of the same instant
        self._held: deque[tuple[Callable[[], None], int]] = deque()
        self._silence: asyncio.TimerHandle | None = None
        self._network._ends[self] = None

    def push(self, on_arrival: Callable[[], None], size: int = 0) -> None:
        """Schedule in-order delivery of that many bytes to this endpoint."""
        self.in_flight_bytes += size
        if self._network.is_cut(self.peer_node, self.owner.node) or self._held:
            self._held.append((on_arrival, size))
            return
        arrival = max(self._last_arrival, self._loop.time() + self._network.latency(self.peer_node, self.owner.node))
        self._last_arrival = arrival
        self._lane.append((on_arrival, size))
        self._loop.call_at(arrival, self._arrive, context=self.owner.context)

    def push_frame(self, frame: bytes) -> None:
        self.push(partial(self.owner.deliver, self, frame), len(frame))

    def expect_silence(self) -> None:
        """Start the timeout for missing keepalives."""
        if self._silence is None and self.open:
            settings = self._network.settings
            seconds = settings.beat_seconds * settings.silent_beats_max
            self._silence = self._loop.call_later(seconds, self.owner.end_closed, self, context=self.owner.context)

    def release(self) -> None:
        if self._silence is not None:
            self._silence.cancel()
            self._silence = None
        held, self._held = self._held, deque()
        for on_arrival, size in held:
            self.in_flight_bytes -= size
            self.push(on_arrival, size)

    def shut(self) -> None:
        """Stop receiving. The other side sees the close after the data already sent."""
        if not self.open:
            return
        self.open = False
        if self._silence is not None:
            self._silence.cancel()
        self._held.clear()
        self._network._ends.pop(self, None)
        if self.other is not None:
            self.other.push(partial(self.other.owner.end_closed, self.other))

    def _arrive(self) -> None:
        on_arrival, size = self._lane.popleft()
        self.in_flight_bytes -= size
        if self.open:
            on_arrival()


class _Peer:
    __slots__ = ("address", "backoff", "beats", "end", "frames", "node", "timer")

    def __init__(self, node: str, backoff: Backoff) -> None:
        self.node = node
        self.frames = 0  # received
        self.beats = 0  # keepalives received, counted lazily
        self.address: str | None = None
        self.end: _End | None = None
        self.timer: asyncio.TimerHandle | None = None
        self.backoff = backoff


class MemoryTransport:
    """See protocol.PeerTransport."""

    def __init__(self, network: MemoryNetwork, identity: Identity, address: str) -> None:
        self.network = network
        self.identity = identity
        self.address = address
        self.messages_dropped = 0
        self._handler: PeerHandler | None = None
        self._addresses: dict[str, str] = {}
        self._peers: dict[str, _Peer] = {}
        self._closed = False
        self.context = contextvars.copy_context()  # for inbound calls; identifies the node in simulations
        self._bucket = TokenBucket(rate=network.settings.snapshot_bytes_per_second, burst=0)
        self._installs: dict[asyncio.Task[None], _Stream] = {}
        self._sending: dict[_Stream, None] = {}  # snapshots to others

    @property
    def node(self) -> str:
        return self.identity.node

    async def start(self, handler: PeerHandler) -> None:
        assert self._handler is None
        assert not self._closed
        self._handler = handler
        self.network.listen(self)
        self.set_peers(self._addresses)

    def set_peers(self, addresses: Mapping[str, str]) -> None:
        self._addresses = {node: address for node, address in addresses.items() if node != self.node}
        if self._handler is None or self._closed:
            return
        for peer in [peer for peer in self._peers.values() if peer.address and peer.node not in self._addresses]:
            self._forget(peer)
        for node, address in self._addresses.items():
            peer = self._peer(node)
            if peer.address != address:
                peer.address = address
                peer.backoff.reset()
                self._try_later(peer, 0.0)

    def send(self, node: str, messages: list[GroupMessage], *, at_once: bool = False) -> bool:
        peer = self._peers.get(node)
        other = peer.end.other if peer is not None and peer.end is not None else None
        if other is None or other.in_flight_bytes + _bytes_max(messages) > self.network.settings.queue_bytes_max:
            self.messages_dropped += len(messages)
            return False
        if not self.network.loses(self.node, node):
            other.push_frame(encode(messages))
        return True

    def send_removed(self, node: str, group: int, replica_id: int) -> None:
        self._send_frame(node, encode((), (Removed(group, replica_id),)))

    def send_vitals(self, node: str, vitals: Vitals) -> None:
        self._send_frame(node, encode((), (), vitals))

    def _send_frame(self, node: str, frame: bytes) -> None:
        peer = self._peers.get(node)
        other = peer.end.other if peer is not None and peer.end is not None else None
        if other is not None and not self.network.loses(self.node, node):
            other.push_frame(frame)

    def connected(self, node: str) -> bool:
        peer = self._peers.get(node)
        return peer is not None and peer.end is not None

    def delays(self, node: str) -> int:
        """Messages arrive whole."""
        return 0

    def heard(self, node: str) -> int:
        """Keepalives are counted lazily rather than sent, so an idle simulation needs no timers."""
        peer = self._peers.get(node)
        if peer is None:
            return 0
        if peer.end is not None and not self.network.is_cut(node, self.node):
            peer.beats = int(asyncio.get_running_loop().time() / self.network.settings.beat_seconds)
        return peer.frames + peer.beats

    async def close(self) -> None:
        self.kill()
        tasks = list(self._installs)
        await asyncio.gather(*tasks, return_exceptions=True)

    def kill(self) -> None:
        """Simulate a crash. Outbound data in flight still arrives; inbound data is lost."""
        if self._closed:
            return
        self._closed = True
        self.network.unlisten(self)
        for peer in self._peers.values():
            if peer.timer is not None:
                peer.timer.cancel()
            peer.end = None
        for end in self.network.ends_of(self):  # includes dials still awaiting a response
            end.shut()
        for task, stream in self._installs.items():
            task.cancel()
            stream.lose()  # a dead simulated process runs nothing, so the task would never finish
        for stream in self._sending:
            stream.fail(ConnectionResetError("the sender has stopped"))

    # -- connections; what the network calls back

    def deliver(self, end: _End, frame: bytes) -> None:
        if self._handler is None or self._closed:
            return
        whole = decode(frame)
        if (peer := self._peers.get(end.peer_node)) is not None:
            peer.frames += 1
        if whole.messages:
            self._handler.on_messages(end.peer_node, whole.messages)
        for removed in whole.removed:
            self._handler.on_removed(end.peer_node, removed.group, removed.replica_id)
        if whole.vitals is not None:
            self._handler.on_vitals(end.peer_node, whole.vitals)

    def end_closed(self, end: _End) -> None:
        """The other side closed, or was silent for too long."""
        end.shut()
        peer = self._peers.get(end.peer_node)
        if peer is None or self._closed or (peer.end is not None and peer.end is not end):
            return
        peer.end = None
        if peer.address is None:
            del self._peers[peer.node]
        else:
            self._try_later(peer, 0.0)

    def _peer(self, node: str) -> _Peer:
        peer = self._peers.get(node)
        if peer is None:
            settings = self.network.settings
            backoff = Backoff(
                seconds_min=settings.backoff_seconds_min,
                seconds_max=settings.backoff_seconds_max,
                rng=self.network.rng,
            )
            peer = self._peers[node] = _Peer(node, backoff)
        return peer

    def _forget(self, peer: _Peer) -> None:
        del self._peers[peer.node]
        peer.address = None
        if peer.timer is not None:
            peer.timer.cancel()
        if peer.end is not None:
            end, peer.end = peer.end, None
            end.shut()

    def _try_later(self, peer: _Peer, seconds: float) -> None:
        """Dial or probe the peer after the backoff plus one round trip."""
        if peer.timer is not None:
            peer.timer.cancel()
        seconds += self.network.latency(self.node, peer.node)
        peer.timer = asyncio.get_running_loop().call_later(seconds, self._try, peer)

    def _try(self, peer: _Peer) -> None:
        network = self.network
        if self._closed or peer.end is not None or peer.address is None:
            return
        if network.is_cut(self.node, peer.node) or network.is_cut(peer.node, self.node):
            self._try_later(peer, network.settings.probe_seconds_max)
            return
        target = network.at(peer.address)
        if target is None:
            assert self._handler is not None
            self._try_later(peer, peer.backoff.next())
            self._handler.on_peer_gone(peer.node)
        elif target.node != peer.node or target.identity.cluster != self.identity.cluster:
            peer.backoff.slow_down()
            self._try_later(peer, peer.backoff.next())
        else:
            if self.node < peer.node or self.node not in target._addresses:
                mine = _End(self, target)
                mine.push(partial(self._on_accepted, mine))  # before anything that the other sends
                target.context.copy().run(target._accept, self, mine)
            self._try_later(peer, network.settings.hello_seconds_max)

    def _accept(self, dialer: MemoryTransport, theirs: _End) -> None:
        """The listener's half of the hello."""
        mine = _End(self, dialer)
        mine.other, theirs.other = theirs, mine
        self._register(mine)

    def _on_accepted(self, end: _End) -> None:
        if self._closed or end.peer_node not in self._peers:
            end.shut()
        else:
            self._register(end)

    def _register(self, end: _End) -> None:
        assert self._handler is not None
        peer = self._peer(end.peer_node)
        older, peer.end = peer.end, end
        if older is not None:
            older.shut()
        peer.backoff.reset()
        self._handler.on_peer_up(end.peer_node, end.peer_boot, end.peer_wall_ms)

    # -- snapshots

    def set_snapshot_rate(self, bytes_per_second: int) -> None:
        self._bucket.set_rate(bytes_per_second, burst=0)

    async def send_snapshot(
        self, node: str, header: bytes, read_chunk: Callable[[int], Awaitable[bytes | None]]
    ) -> None:
        settings, attempt, best = self.network.settings, 0, 0
        while True:
            stream = _Stream()
            self._sending[stream] = None
            try:
                await self._stream(node, header, read_chunk, stream)
                return
            except ConnectionError as error:
                stream.fail(error)
                attempt = 1 if stream.taken > best else attempt + 1
                best = max(best, stream.taken)
                if attempt >= settings.snapshot_attempts_max or self._closed:
                    raise
            except BaseException:
                stream.fail(ConnectionResetError("the sender aborted the snapshot"))
                raise
            finally:
                del self._sending[stream]
            await asyncio.sleep(settings.snapshot_backoff_seconds * min(2 ** (attempt - 1), 10))

    async def _stream(
        self, node: str, header: bytes, read_chunk: Callable[[int], Awaitable[bytes | None]], stream: _Stream
    ) -> None:
        target = await self._reach(node)
        number = stream.taken = await target._begin_install(self.node, header, stream)
        while True:
            data = await read_chunk(number)
            delay = self._bucket.reserve(len(data or b""), now=asyncio.get_running_loop().time())
            await asyncio.sleep(delay + self.network.latency(self.node, node))
            if await self._reach(node) is not target:
                raise ConnectionResetError("the receiver has restarted")
            if data is None:
                stream.end()
                break
            if not await stream.put(number, data, self.network.settings.snapshot_window):
                break  # the handler returned early
            number += 1
        assert stream.installing is not None
        await stream.installed()
        if await self._reach(node) is not target or stream.installing.cancelled():
            raise ConnectionResetError("the receiver has restarted")
        error = stream.installing.exception()
        if isinstance(error, ConnectionError | SnapshotRefused):
            raise error
        if error is not None:
            raise SnapshotRefused(f"the installation failed: {type(error).__name__}")

    async def _reach(self, node: str) -> MemoryTransport:
        await asyncio.sleep(self.network.latency(self.node, node))
        address = self._addresses.get(node)
        target = self.network.at(address) if address is not None else None
        if self._closed or self.network.is_cut(self.node, node) or self.network.is_cut(node, self.node):
            raise ConnectionResetError(f"node {node[:8]} can't be reached")
        if target is None or target.node != node:
            raise ConnectionRefusedError(f"node {node[:8]} is not running")
        return target

    async def _begin_install(self, node: str, header: bytes, stream: _Stream) -> int:
        """Raises SnapshotRefused when too many are being installed."""
        assert self._handler is not None
        for task in [task for task, one in self._installs.items() if one.source == (node, header)]:
            await asyncio.wait((task,), timeout=self.network.settings.snapshot_wait_seconds_max)
        if len(self._installs) >= self.network.settings.snapshot_streams_max:
            raise SnapshotRefused("busy with other snapshots, try later")
        at = self._handler.snapshot_resume_at(node, header)
        install = _install(self._handler, node, header, stream)
        task = asyncio.get_running_loop().create_task(install, context=self.context.copy())
        stream.installing = task
        stream.source = node, header
        self._installs[task] = stream
        # Use this node's context: if the sender died first, the slot would never be released.
        task.add_done_callback(lambda done: self._installs.pop(done, None), context=self.context.copy())
        task.add_done_callback(stream.on_installed)
        return at


class _Stream(AsyncIterator[tuple[int, bytes]]):
    """The chunks of one attempt between a sender and a handler, which iterates over it."""

    def __init__(self) -> None:
        self.taken = 0
        self.source = ("", b"")  # (sending node, header)
        self.installing: asyncio.Task[None] | None = None
        self._lost = False  # the receiver's process is gone
        self._waiting: deque[tuple[int, bytes]] = deque()
        self._in_hand = False
        self._ended = False
        self._error: ConnectionError | None = None
        self._changed = asyncio.Event()

    def fail(self, error: ConnectionError) -> None:
        self._error = error
        self._changed.set()

    def end(self) -> None:
        self._ended = True
        self._changed.set()

    def lose(self) -> None:
        self._lost = True
        self._changed.set()

    def on_installed(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            task.exception()  # mark as retrieved, since the sender may be gone
        self._changed.set()

    async def put(self, number: int, data: bytes, window: int) -> bool:
        """Queue a chunk once there is room. Returns False if the handler ended. Raises ConnectionResetError."""
        assert self.installing is not None
        while number - self.taken >= window and not self.installing.done():
            await self._change()
        self._waiting.append((number, data))
        self._changed.set()
        return not self.installing.done()

    async def installed(self) -> None:
        """Wait for the handler to finish. Raises ConnectionResetError."""
        assert self.installing is not None
        while not self.installing.done():
            await self._change()

    async def _change(self) -> None:
        if self._lost:
            raise ConnectionResetError("the receiver has stopped")
        self._changed.clear()
        await self._changed.wait()

    def __aiter__(self) -> AsyncIterator[tuple[int, bytes]]:
        return self

    async def __anext__(self) -> tuple[int, bytes]:
        if self._in_hand:
            self._in_hand = False
            self.taken += 1
            self._changed.set()
        while not self._waiting:
            if self._ended:
                raise StopAsyncIteration
            if self._error is not None:
                raise self._error
            self._changed.clear()
            await self._changed.wait()
        self._in_hand = True
        return self._waiting.popleft()


async def _install(handler: PeerHandler, node: str, header: bytes, stream: _Stream) -> None:
    await handler.on_snapshot(node, header, stream)


def _bytes_max(messages: list[GroupMessage]) -> int:
    return sum(message_bytes_max(one.message) for one in messages)

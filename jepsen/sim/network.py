"""The simulated network for Raft, gossip, client streams and peer requests.

Invariant: time comes from the loop and randomness from the seed.
Invariant: deliveries run in the receiving loop.Process, so they wait while it is paused and are lost if it is dead.
Invariant: streams behave like TCP. Data arrives in order and intact, and is held during a partition until it heals or
    the connection closes. A dead process resets its connections.
Invariant: cuts are directed and reference-counted, so overlapping faults heal independently.
"""

import asyncio
import contextvars
import random
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from jepsen.memory.transport import LatencyModel
from jepsen.sim.latency_model import Chance, ModelledNetwork, Pair
from jepsen.sim.loop import Process, VirtualLoop
from kvstore.base.errors import KVError, Unavailable
from kvstore.server.transport.settings import TransportSettings

CLIENTS = "clients"
"""The link endpoint shared by all clients."""
SYN_AGAIN_SECONDS = 0.2
SENT_AGAIN_SECONDS = 0.2
"""TCP's retransmission delay."""
SENT_AGAIN_MAX = 10
DUPLICATE_CHANCE = 0.01
"""Probability that a datagram is delivered twice."""

CONTEXT_OF_NOBODY = contextvars.Context()

Answer = Callable[[str, Any], Awaitable[Any]]


class Host:
    """A process on the network, and its handlers once it listens."""

    def __init__(self, node: str, address: str, process: Process) -> None:
        self.node = node
        self.address = address
        self.process = process
        self.accept: Callable[[Stream], Any] | None = None  # for client streams; returns the server side
        self.accept_http: Callable[[Stream], Any] | None = None  # for byte streams
        self.accept_etcd: dict[str, Callable[[Stream], Any]] = {}  # by keyspace
        self.answer: Answer | None = None  # for peer requests
        self.on_datagram: Callable[[bytes, str], None] | None = None
        self.streams: dict[Stream, None] = {}
        self.opened: dict[Stream, None] = {}  # outbound streams
        self.questions: dict[asyncio.Future[Any], str] = {}  # requests being served, with their senders


class Network:
    """The network between all processes."""

    def __init__(
        self,
        loop: VirtualLoop,
        rng: random.Random,
        chance: Chance,
        *,
        latency_model: LatencyModel,
        settings: TransportSettings,
    ) -> None:
        """`rng` drives the choices not keyed by time: the backoff after a refused connection."""
        self.loop = loop
        self.latency_model = latency_model
        self.chance = chance
        self.raft = ModelledNetwork(chance, rng, latency_model=latency_model, settings=settings)
        self._hosts: dict[str, Host] = {}  # by address
        self.holding: dict[Pipe, None] = {}  # pipes with data held by a cut, even from dead processes
        self._cuts: Counter[Pair] = Counter()

    # -- processes

    def host(self, node: str, address: str, process: Process) -> Host:
        host = self._hosts[address] = Host(node, address, process)
        return host

    def at(self, address: str) -> Host | None:
        return self._hosts.get(address)

    def end(self, host: Host) -> None:
        """Reset the connections of a dead process and refuse new ones, as its kernel would."""
        if self._hosts.get(host.address) is host:
            del self._hosts[host.address]
        for stream in list(host.streams):
            stream.reset_by_server()
        for stream in list(host.opened):
            stream.end_by_client()
        for question, source in list(host.questions.items()):
            self._later(host.node, source, question, Unavailable("the connection was reset"))

    # -- cuts

    def cut(self, pairs: Iterable[Pair]) -> None:
        for source, target in pairs:
            self._cuts[source, target] += 1
            if self._cuts[source, target] == 1:
                self.raft.cut([source], [target])

    def heal(self, pairs: Iterable[Pair]) -> None:
        for source, target in pairs:
            self._cuts[source, target] -= 1
            if self._cuts[source, target] == 0:
                del self._cuts[source, target]
                self.raft.uncut(source, target)
        for pipe in list(self.holding):
            pipe.release()

    def is_cut(self, source: str, target: str) -> bool:
        return (source, target) in self._cuts

    @property
    def whole(self) -> bool:
        return not self._cuts

    def latency(self, source: str, target: str) -> float:
        """The delay of reliable traffic, including retransmissions."""
        seconds = self.raft.latency(source, target)
        attempt = 0
        while attempt < SENT_AGAIN_MAX and self.raft.loses(source, target, attempt):
            seconds += SENT_AGAIN_SECONDS
            attempt += 1
        return seconds

    # -- datagrams

    def send_datagram(self, source: Host, address: str, datagram: bytes) -> None:
        """Send a datagram, which may be lost, delayed or duplicated."""
        target = self._hosts.get(address)
        if target is None:
            return
        link = source.node, target.node
        if self.is_cut(*link) or self.raft.loses(*link):
            return
        for _ in range(2 if self.chance.of((source.node, target.node, "twice")) < DUPLICATE_CHANCE else 1):
            self.loop.call_later(
                self.raft.latency(*link), self._deliver, source, target, datagram, context=target.process.context.copy()
            )

    def _deliver(self, source: Host, target: Host, datagram: bytes) -> None:
        if target.on_datagram is not None and not self.is_cut(source.node, target.node):
            target.on_datagram(datagram, source.address)

    # -- questions

    async def ask(self, source: str, address: str, path: str, body: Any, *, seconds: float) -> Any:
        """Send a request and return the response. Raises Unavailable on timeout, or the peer's KVError."""
        try:
            async with asyncio.timeout(max(0.0, seconds)):
                target = await self.reach(source, address)
                answer: asyncio.Future[Any] = self.loop.create_future()
                target.questions[answer] = source
                try:
                    self.loop.call_later(
                        self.latency(source, target.node),
                        self._begin_answer,
                        source,
                        target,
                        (path, body, answer),
                        context=target.process.context.copy(),
                    )
                    return await answer
                finally:
                    target.questions.pop(answer, None)
        except TimeoutError:
            raise Unavailable(f"no answer from {address} in time") from None

    async def reach(self, source: str, address: str) -> Host:
        """Wait until a connection opens, retransmitting the SYN."""
        while True:
            await asyncio.sleep(self.latency(source, address) + self.latency(address, source))
            target = self._hosts.get(address)
            node = address if target is None else target.node
            if self.is_cut(source, node) or self.is_cut(node, source):
                await asyncio.sleep(SYN_AGAIN_SECONDS)
                continue
            if target is None:
                raise Unavailable(f"{address} refuses connections")
            return target

    def _begin_answer(self, source: str, target: Host, question: tuple[str, Any, asyncio.Future[Any]]) -> None:
        self.loop.create_task(self._answer(source, target, *question))

    async def _answer(self, source: str, target: Host, path: str, body: Any, answer: asyncio.Future[Any]) -> None:
        """The response is lost if the return link is cut; the caller then times out."""
        try:
            result = (
                await target.answer(path, body)
                if target.answer is not None
                else Unavailable("the node is starting or stopping")
            )
        except KVError as error:
            result = error
        if not self.is_cut(target.node, source) and not self.is_cut(source, target.node):
            self._later(target.node, source, answer, result)

    def _later(self, node: str, source: str, answer: asyncio.Future[Any], result: Any) -> None:
        self.loop.call_later(self.latency(node, source), _settle, answer, result, context=CONTEXT_OF_NOBODY.copy())


class Pipe:
    """One direction of a stream."""

    def __init__(self, network: Network, source: str, target: str, context: contextvars.Context) -> None:
        self._network = network
        self._pair = source, target
        self._context = context
        self._last = 0.0
        self._held: deque[Callable[[], None]] = deque()

    def push(self, on_arrival: Callable[[], None]) -> None:
        network = self._network
        if self._held or network.is_cut(*self._pair):
            self._held.append(on_arrival)
            network.holding[self] = None
            return
        self._last = max(self._last, network.loop.time() + network.latency(*self._pair))
        network.loop.call_at(self._last, on_arrival, context=self._context.copy())

    def release(self) -> None:
        if not self._network.is_cut(*self._pair):
            del self._network.holding[self]
            held, self._held = self._held, deque()
            for on_arrival in held:
                self.push(on_arrival)


class Stream:
    """A bidirectional message stream to a node. Nothing arrives after either side closes it."""

    def __init__(
        self,
        network: Network,
        host: Host,
        *,
        source: str = CLIENTS,
        context: contextvars.Context = CONTEXT_OF_NOBODY,
    ) -> None:
        """`source` is the calling link endpoint and `context` the context of its process."""
        self.source = source
        self._host = host
        self._up = Pipe(network, source, host.node, host.process.context)
        self._down = Pipe(network, host.node, source, context)
        self.on_message_at_server: Callable[[bytes], None] = lambda message: None
        self.on_end_at_server: Callable[[], None] = lambda: None
        self.on_message_at_client: Callable[[bytes], None] = lambda message: None
        self.on_end_at_client: Callable[[], None] = lambda: None
        self._ended = False
        host.streams[self] = None

    def send_up(self, message: bytes) -> None:
        self._up.push(lambda: self.on_message_at_server(message))

    def send_down(self, message: bytes) -> None:
        self._down.push(lambda: self.on_message_at_client(message))

    def end_by_client(self) -> None:
        self._up.push(self._end_at_server)

    def end_by_server(self) -> None:
        self._down.push(lambda: self.on_end_at_client())

    def reset_by_server(self) -> None:
        """Reset because the server died. Data already sent still arrives."""
        self._host.streams.pop(self, None)
        self.end_by_server()

    def _end_at_server(self) -> None:
        self._host.streams.pop(self, None)
        self.on_end_at_server()


def _settle(answer: asyncio.Future[Any], result: Any) -> None:
    if answer.done():
        return
    if isinstance(result, BaseException):
        answer.set_exception(result)
    else:
        answer.set_result(result)

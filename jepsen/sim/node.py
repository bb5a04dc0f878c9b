"""The production node (kvstore.node) with its disk and network replaced.

    LMDB                 MemoryLogStore and MemoryStateStore on a MemoryDisk
    peer WebSockets      MemoryTransport
    HTTP                 http.py for connections, wire.py for the adapters, etcd.py for the etcd listeners
    UDP, push-pull       Network.send_datagram, Network.ask

Bootstrap, Raft, the state machine, routing, gossip, placement and administration run unchanged.

Invariant: only the disk outlives a process.
"""

import asyncio
import random
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any, Protocol

import msgspec
from aiohttp import web

from jepsen.memory.stores import MemoryDisk, MemoryLogStore, MemoryStateStore
from jepsen.memory.transport import MemoryTransport
from jepsen.sim.loop import EPOCH_SECONDS, Process, VirtualLoop
from jepsen.sim.network import Host, Network
from jepsen.sim.wire import SimForwarder, SimPeers, SimServer
from kvstore.base.errors import KVError
from kvstore.node import Node, NodeStores
from kvstore.node.gossip import NodeGossip
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.config.node import NodeConfig
from kvstore.server.gossip.push_pull import FullState, PushPull, StateExchanger
from kvstore.server.gossip.resolver import Target
from kvstore.server.meta.replacement import Membership
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.replica.environment import Environment
from kvstore.server.router.forward import Forwarder
from kvstore.server.transport.connection import LinkStats
from kvstore.server.transport.hello import Identity
from kvstore.storage.errors import FileDamaged
from kvstore.storage.protocol import NodeIdentity

_STATE_PATH, _PAYLOAD_PATH, _GREET_PATH = "gossip/tale", "gossip/payload", "gossip/greet"
_encode = msgspec.msgpack.Encoder().encode
_decode_state = msgspec.msgpack.Decoder(FullState).decode
_decode_payload = msgspec.msgpack.Decoder(tuple[bytes, list[msgspec.Raw]]).decode
_decode_items = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


LOOK_SECONDS = 0.0002  # how far each read advances `perf`


class SimClock:
    """A machine's clocks, driven by the loop. The wall clock can be skewed. Computation takes no virtual time, but
    `perf` advances on each read so that time-limited iterations end deterministically."""

    def __init__(self, loop: asyncio.AbstractEventLoop, offset_ms: int) -> None:
        self._loop = loop
        self.offset_ms = offset_ms
        self._worked = 0.0  # seconds

    def perf(self) -> float:
        self._worked += LOOK_SECONDS
        return self._loop.time() + self._worked

    def boot_ms(self) -> int:
        return int(self._loop.time() * 1_000)

    def wall_ms(self) -> int:
        return EPOCH_SECONDS * 1_000 + self.boot_ms() + self.offset_ms


class Ground(Protocol):
    """The resources that a machine (jepsen.sim.machine) provides to its node."""

    disk: MemoryDisk
    membership: Membership | None
    full: bool
    set_aside: int

    @property
    def clock(self) -> SimClock: ...
    @property
    def boot_id(self) -> str: ...
    def space(self) -> tuple[int, int]: ...


class SimNode(Node):
    """One incarnation of a node."""

    def __init__(
        self,
        config: NodeConfig,
        *,
        network: Network,
        machine: Ground,
        process: Process,
        rng: random.Random,
    ) -> None:
        super().__init__(config, clock=machine.clock, rng=rng)
        self._network = network
        self._machine = machine
        self._process = process
        self._host_on_network: Host | None = None
        self._server: SimServer | None = None
        self.transport: SimTransport | None = None

    def on_fatal(self, error: BaseException) -> None:
        """MultiRaft's guard passes damage on to the loop after reporting it here. The run judges the report."""
        if isinstance(error, FileDamaged) and isinstance(loop := asyncio.get_running_loop(), VirtualLoop):
            loop.excused.append(error)
        super().on_fatal(error)

    @property
    def has_begun(self) -> bool:
        """Whether the node is attached to the network."""
        return self._host_on_network is not None

    @property
    def stopping(self) -> bool:
        return self._stopping

    @property
    def net(self) -> Host:
        assert self._host_on_network is not None
        return self._host_on_network

    def _bind_etcd(self) -> None:
        if self.config.etcd_listen:
            from jepsen.sim.etcd import SimEtcd

            self.etcd = SimEtcd(self.config, self.metrics, self.exits, lambda: self.net)

    def open_stores(self) -> NodeStores:
        loop, disk = asyncio.get_running_loop(), self._machine.disk
        checks = self.verifies or disk.suspect is not None
        rewrites = disk.repair() if checks else []
        log = MemoryLogStore(self._machine.disk, loop=loop, on_fatal=self.on_fatal, on_commit=self.on_log_commit)
        self.exits.callback(log.close)
        state = MemoryStateStore(self._machine.disk, loop=loop, on_fatal=self.on_fatal)
        self.exits.callback(state.close)
        identity = log.node_identity()
        address = self.config.advertise_address
        # A node without an id is identified by its address. No fault partitions it before it has an id.
        node = identity.node if identity is not None else address
        self._host_on_network = self._network.host(node, address, self._process)
        return NodeStores(
            log,
            state,
            self._machine.space,
            lambda: self._machine.full,
            on_damage=disk.on_damage,
            was_checked=checks,
            rewrites=rewrites,
        )

    def boot_clock_id(self) -> str:
        return self._machine.boot_id

    def make_member_store(self) -> SimMemberStore:
        return SimMemberStore(self._machine)

    def make_peers(self) -> PeerClient:
        if self._host_on_network is None:  # the stores did not open
            address = self.config.advertise_address
            self._host_on_network = self._network.host(address, address, self._process)
        return SimPeers(self._network, self.net, self.clock, self.config.timeout_scale)

    def make_transport(self) -> SimTransport:
        identity = Identity(cluster="", node="", name=self.name, boot="", address=self.address)
        self.transport = SimTransport(self._network.raft, identity, self.address)
        return self.transport

    def make_server(self) -> SimServer:
        memory = self.multiraft.environment.memory
        self._server = SimServer(
            self._network, self.net, self.config, self.clock, self.metrics, memory, founding_state=self.founding_state
        )
        return self._server

    def make_endpoint(self) -> SimEndpoint:
        return SimEndpoint(self._network, self.net)

    def make_gossip(  # type: ignore[override]
        self,
        identity: NodeIdentity,
        environment: Environment,
        multiraft: MultiRaft,
        transport: SimTransport,
        endpoint: SimEndpoint,
    ) -> NodeGossip:
        self.net.node = identity.node

        def make(mine: Identity, exchanger: StateExchanger, secrets: Sequence[bytes]) -> SimPushPull:
            assert self._server is not None
            return SimPushPull(mine, exchanger, secrets, self._network, self._server)

        return NodeGossip(identity, environment, multiraft, transport, endpoint, self.seeded(), push_pull=make)

    def make_forwarder(self) -> Forwarder:
        return SimForwarder(self._network, self.net, self.config.timeout_scale)


class SimMemberStore:
    """Implements node.components.MemberStore. A directory that is set aside is only counted."""

    def __init__(self, machine: Ground) -> None:
        self._machine = machine

    def load(self) -> Membership | None:
        return self._machine.membership

    def save(self, membership: Membership) -> None:
        self._machine.membership = membership

    async def update(self, membership: Membership) -> None:
        self.save(membership)

    def locked(self) -> AbstractContextManager[None]:
        return nullcontext()

    def save_intent(self, membership: Membership) -> None:
        self.save(membership)

    def set_aside(self, why: str) -> object:
        self._machine.disk.wipe()
        self._machine.set_aside += 1
        return "nothing"

    def finish_set_aside(self) -> None: ...

    def copies(self, cluster: str) -> list[Path]:
        return []

    def expendable(self, cluster: str) -> list[Path]:
        return []

    def is_crowded(self) -> bool:
        return False

    async def delete(self, copy: Path) -> None: ...


class SimTransport(MemoryTransport):
    """Adds the methods that a node expects of a socket-based transport."""

    def identify(self, identity: Identity) -> None:
        self.identity = identity

    def routes(self) -> list[web.RouteDef]:
        return []

    def set_secrets(self, secrets: Sequence[bytes]) -> None: ...

    def stats(self) -> Mapping[str, LinkStats]:
        return {}

    def queued_bytes(self, node: str) -> int:
        return 0


class SimEndpoint:
    """Implements gossip.endpoint.Endpoint."""

    def __init__(self, network: Network, host: Host) -> None:
        self.errors: dict[str, int] = {}
        self._network = network
        self._host = host
        self._on_datagram: Callable[[bytes, Target], None] | None = None
        self._on_batch: Callable[[], None] | None = None

    def open(self, on_datagram: Callable[[bytes, Target], None], on_batch: Callable[[], None]) -> None:
        self._on_datagram, self._on_batch = on_datagram, on_batch
        self._host.on_datagram = self._on_arrival

    def send(self, address: str, datagram: bytes) -> None:
        self._network.send_datagram(self._host, address, datagram)

    async def close(self) -> None:
        self._host.on_datagram = None

    def _on_arrival(self, datagram: bytes, source: str) -> None:
        assert self._on_datagram is not None
        assert self._on_batch is not None
        host, _, port = source.rpartition(":")
        self._on_datagram(datagram, (host, int(port)))
        self._on_batch()


class SimPushPull(PushPull):
    """Push-pull as two requests: one exchanges membership state, the other the piggybacked payload."""

    def __init__(
        self,
        identity: Identity,
        exchanger: StateExchanger,
        secrets: Sequence[bytes],
        network: Network,
        server: SimServer,
    ) -> None:
        super().__init__(identity, exchanger, secrets)
        self._network = network
        self._node = identity.node
        self._own = exchanger
        self._server = server

    def start(self) -> None:
        super().start()
        self._server.gossip = self._on_question

    async def exchange(self, address: str, *, node: str = "") -> bool:
        try:
            state = _decode_state(await self._ask(address, _STATE_PATH, _encode(self._own.tell())))
            self._own.hear(state)
            piggyback = _encode((self._own.tell().buckets, self._own.lacking(state.buckets)))
            self._own.receive_payload(_decode_items(await self._ask(address, _PAYLOAD_PATH, piggyback)))
        except KVError:
            self.failed += 1
            return False
        self.done += 1
        return True

    async def answers(self, address: str, *, node: str, seconds_max: float) -> bool:
        try:
            return bool(await self._ask(address, _GREET_PATH, node, seconds=seconds_max))
        except KVError:
            return False

    async def _ask(self, address: str, path: str, body: Any, *, seconds: float = 5.0) -> Any:
        return await self._network.ask(self._node, address, path, body, seconds=seconds)

    def _on_question(self, path: str, body: Any) -> Any:
        if path == _GREET_PATH:
            return body == self._node
        if path == _STATE_PATH:
            own = _encode(self._own.tell())
            self._own.hear(_decode_state(body))
            return own
        assert path == _PAYLOAD_PATH
        buckets, items = _decode_payload(body)
        lacking = _encode(self._own.lacking(buckets))
        self._own.receive_payload(items)
        return lacking

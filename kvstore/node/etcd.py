"""Runs the node's etcd listeners. Imported only if there is one, because it needs the `etcd` extra.

A port is bound at startup but accepts only once the node has rejoined (etcd_rejoin.py), or after HOLD_SECONDS. Early
clients therefore wait, or use another node, instead of getting an error or outdated data.

A cluster that is not active keeps no connection: etcd's clients spread their calls over all that are open, and do not
repeat a write that one of them refuses.
"""

import asyncio
import contextlib
import logging
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from kvstore.base.errors import Conflict, Invalid, KVError, StartRefused
from kvstore.node.etcd_rejoin import Rejoin
from kvstore.node.etcd_urls import EtcdUrls, own_urls
from kvstore.node.http import SHUTDOWN_SECONDS, bind_address
from kvstore.server.admin.node_admin import NodeAdmin
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.api.etcd import election, kv, lease, lock, watch
from kvstore.server.api.etcd.batcher import Batcher
from kvstore.server.api.etcd.endpoint import Endpoint
from kvstore.server.api.etcd.metrics import Exporter
from kvstore.server.api.etcd.ranges import RangeReader
from kvstore.server.api.etcd.snapshot import Snapshots
from kvstore.server.api.etcd.traffic import NodeTraffic
from kvstore.server.api.etcd.transport import gateway
from kvstore.server.api.etcd.transport.grpc_server import GrpcServer
from kvstore.server.api.etcd.transport.http2 import Http2Server
from kvstore.server.api.etcd.transport.listener import EtcdSite
from kvstore.server.api.http.browser_guard import BrowserGuard
from kvstore.server.api.http.connection_slots import ConnectionSlots
from kvstore.server.api.http.server import ApiRunner
from kvstore.server.api.rest.backup import BackupRelay, Pieces
from kvstore.server.config.node import EtcdAddress, NodeConfig
from kvstore.server.gossip.driver import GossipDriver
from kvstore.server.metrics import Metrics
from kvstore.server.resources.memory import Memory
from kvstore.server.router.router import ShardRouter
from kvstore.server.service.authenticator import Authenticator
from kvstore.server.service.availability import Availability
from kvstore.server.service.key_counts import KeyCounts
from kvstore.server.service.service import Service
from kvstore.server.transport.connection import LinkStats
from kvstore.server.transport.peer_dialer import PeerDialer
from kvstore.server.transport.quiet_log import QuietLog

if TYPE_CHECKING:
    from kvstore.server.transport.tls import NodeTls

logger = logging.getLogger(__name__)

HOLD_SECONDS = 10.0  # so that a node without a quorum can be diagnosed
RETRY_SECONDS = 0.1


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeParts:
    service: Service
    router: ShardRouter
    admin: NodeAdmin
    authenticator: Authenticator
    gossip: GossipDriver
    peers: PeerClient
    slots: ConnectionSlots
    memory: Memory
    tls: NodeTls | None
    dialer: PeerDialer
    cluster: str
    disk_full: Callable[[], bool]
    peer_alive: Callable[[str], bool]
    links: Callable[[], Mapping[str, LinkStats]]
    fatal: Callable[[BaseException], None]


class NodeEtcd:
    def __init__(self, config: NodeConfig, metrics: Metrics, exits: contextlib.AsyncExitStack) -> None:
        """Binds the ports, which `exits` closes. Raises StartRefused."""
        self._config = config
        self._metrics = metrics
        self._exits = exits
        self.sockets: dict[EtcdAddress, socket.socket] = {}
        for one in config.etcd_listeners:
            listener = exits.enter_context(bind_address(one.address))
            self.sockets[one._replace(port=listener.getsockname()[1])] = listener
        self.ready = False  # all keyspaces exist, and all ports accept
        self.runners: list[ApiRunner] = []
        self._held: dict[EtcdAddress, EtcdSite] = {}
        self.http2: Http2Server | None = None

    async def start(self, parts: NodeParts) -> None:
        """Build the servers. The caller then runs `open_listeners` and `urls.run`."""
        config, metrics, memory = self._config, self._metrics, parts.memory
        self._keyspaces, sites = parts.admin.keyspaces, parts.admin.sites
        own = own_urls(config, self.sockets)
        parts.admin.advertise_etcd(own)
        self.urls = EtcdUrls(config.name, own, parts.gossip, parts.peers, parts.admin.member_records)
        parts.admin.dispatcher.add(calls.etcd_urls.handled_by(self.urls.describe))
        self.http2 = http2 = Http2Server(metrics, memory.reads, parts.slots, memory.lasting_tls)
        batcher = Batcher(memory)
        self._exits.push_async_callback(batcher.close)
        self._exits.push_async_callback(parts.admin.renewal_backlog.close)
        availability = Availability(parts.router, parts.peer_alive)
        self._exits.push_async_callback(availability.close)
        self._rejoin = partial(Rejoin, parts.admin, availability, self.urls)
        self._has_tenants = parts.authenticator.enabled
        methods = [one for module in (kv, watch, lock, election) for one in module.methods(batcher)]
        methods += lease.methods(batcher, RangeReader(batcher), availability, parts.admin.renewal_backlog.note)
        methods += self._snapshots(parts, availability).methods()
        guard = BrowserGuard.of(config, parts.authenticator)
        traffic, exporter = NodeTraffic(), self._make_exporter(parts, availability)
        for address, listener in self.sockets.items():
            endpoint = Endpoint(
                address.keyspace,
                methods,
                fixed=bool(address.named),
                service=parts.service,
                availability=availability,
                authenticator=parts.authenticator,
                admin=parts.admin,
                cluster_id=parts.cluster,
                node_name=config.name,
                client_urls=partial(self.urls.of, address.named),
                disk_full=parts.disk_full,
                traffic=traffic,
            )
            runner = ApiRunner(
                gateway.build_app(endpoint, exporter, guard=guard, memory=memory, metrics=metrics, fatal=parts.fatal),
                metrics=metrics,
                memory=memory,
                shutdown_timeout=SHUTDOWN_SECONDS,
                tls=parts.tls,
                slots=parts.slots,
                handler_cancellation=True,
            )
            await runner.setup()
            self.runners.append(runner)
            grpc = GrpcServer(endpoint, metrics, parts.fatal)
            self._exits.push_async_callback(grpc.close)
            self._held[address] = EtcdSite(runner, listener, grpc, http2, lambda: sites.serves)
            sites.on_inactive(runner.dismiss_connections)
        sites.on_inactive(http2.dismiss_connections)
        self._exits.push_async_callback(self._close)

    def _snapshots(self, parts: NodeParts, availability: Availability) -> Snapshots:
        return Snapshots(
            backups=parts.admin.backups,
            pieces=Pieces(parts.service, metrics=self._metrics, node_name=self._config.name, cluster_id=parts.cluster),
            relay=BackupRelay(dialer=parts.dialer),
            availability=availability,
            authenticator=parts.authenticator,
            metrics=self._metrics,
            folder=self._config.data,
            disk_space=lambda: parts.router.environment.disk_space,
        )

    def _make_exporter(self, parts: NodeParts, availability: Availability) -> Exporter:
        key_counts = KeyCounts(parts.router)
        self._exits.push_async_callback(key_counts.close)
        return Exporter(
            node_name=self._config.name,
            metrics=self._metrics,
            service=parts.service,
            availability=availability,
            tenants=parts.admin.tenants,
            key_counts=key_counts,
            gossip=parts.gossip,
            links=parts.links,
        )

    async def open_listeners(self) -> None:
        """Raises StartRefused if a keyspace can never be served."""
        tasks = [asyncio.ensure_future(one) for one in (self._create_keyspaces(), *map(self._open, self._held))]
        try:
            await asyncio.gather(*tasks)
            self.ready = True
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _create_keyspaces(self) -> None:
        warnings, now = QuietLog(logger), asyncio.get_running_loop().time
        missing = list(self.sockets)
        while missing:
            address = missing.pop(0)
            try:
                await self._keyspaces.ensure_etcd(address.keyspace)
            except (Conflict, Invalid) as error:
                raise StartRefused(f"--etcd-listen {address}: {error.message}") from None
            except KVError as error:
                if address not in self._held:
                    warnings.warn(
                        "create", f"cannot create keyspace {address.keyspace} yet: {error.message}", now=now()
                    )
                missing.append(address)
                await asyncio.sleep(RETRY_SECONDS)

    async def _open(self, address: EtcdAddress) -> None:
        rejoin = self._rejoin()
        try:
            async with asyncio.timeout(HOLD_SECONDS):
                await rejoin.wait(address.keyspace, and_others=self._has_tenants and not address.named)
        except TimeoutError:
            logger.warning("opening %s after %g s, although this node lacks %s", address, HOLD_SECONDS, rejoin.lacks)
        if (site := self._held.pop(address, None)) is not None:
            await site.start()
            logger.info("serving the etcd API of keyspace %s at %s", address.keyspace, address.address)

    async def _stop_listening(self) -> None:
        self._held.clear()
        await asyncio.gather(*(site.stop() for runner in self.runners for site in runner.sites))

    async def drain(self) -> None:
        """Stop listening, end the streams, and wait a bounded time for unary calls."""
        if self.http2 is not None:
            await self._stop_listening()
            await asyncio.gather(self.http2.drain(SHUTDOWN_SECONDS), *(runner.drain() for runner in self.runners))

    async def _close(self) -> None:
        assert self.http2 is not None
        await self._stop_listening()
        await self.http2.close()
        await asyncio.gather(*(runner.cleanup() for runner in self.runners))

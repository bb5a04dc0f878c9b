"""The interfaces of a node's I/O components, which the simulation replaces."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from aiohttp import web

from kvstore.admin.node_admin import NodeAdmin
from kvstore.host.defrag import Defragmenter
from kvstore.host.driver import HostDriver
from kvstore.service.authenticator import Authenticator
from kvstore.service.service import Service
from kvstore.storage.log.store import EnvLogStore
from kvstore.storage.state.store import EnvStateStore
from kvstore.transport.connection import LinkStats
from kvstore.transport.hello import Identity
from kvstore.transport.protocol import PeerTransport


@dataclass(slots=True)
class NodeStores:
    log: EnvLogStore
    state: EnvStateStore
    space: Callable[[], tuple[int, int]]  # (free, total) bytes of the disk
    is_full: Callable[[], bool]
    make_defragmenter: Callable[[HostDriver], Defragmenter] | None = None  # simulated stores have no files
    policy_file: Path | None = None


class NodeTransport(PeerTransport, Protocol):
    """What a node needs of its transport beyond what the Raft groups do."""

    def identify(self, identity: Identity) -> None: ...
    def routes(self) -> list[web.RouteDef]: ...
    def set_secrets(self, secrets: Sequence[bytes]) -> None: ...
    def set_snapshot_rate(self, bytes_per_second: int) -> None: ...
    def stats(self) -> Mapping[str, LinkStats]: ...
    def queued_bytes(self, node: str) -> int: ...


class NodeServer(Protocol):
    """Serves clients and peers; see node/http.py."""

    def set_secrets(self, secrets: Sequence[bytes]) -> None: ...
    async def serve_founding(self) -> None: ...
    async def serve(
        self,
        service: Service,
        admin: NodeAdmin,
        peer_routes: Iterable[web.RouteDef],
        *,
        cluster: str,
        fatal: Callable[[BaseException], None],
        authenticator: Authenticator | None = None,
    ) -> None: ...
    async def drain(self) -> None: ...
    async def close(self) -> None: ...

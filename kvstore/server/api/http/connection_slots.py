"""Decides which connections stay open once clients have used up their share.

Peers and clients share a port, and only a request shows which is which. So a connection over the client limit gets a
reserved slot provisionally. A peer or monitoring request keeps the slot until its response ends; any other is refused.

Invariant: at most `clients + reserved` connections hold a slot.
Invariant: silent connections cannot lock peers out: a new connection evicts the oldest provisional one.
Invariant: one keyspace's clients leave a tenth of the client slots to those of others.
"""

import asyncio
import logging
from typing import Protocol

from aiohttp import web

from kvstore.server.api.http.open_files import Budget, remedy_for
from kvstore.server.metrics import Metrics
from kvstore.server.resources.pool import Hold, Pool
from kvstore.server.transport.dial import PEER_HEADER
from kvstore.server.transport.quiet_log import QuietLog

logger = logging.getLogger(__name__)

KEYSPACE_RATIO = 9  # a keyspace may have this many times the slots that remain
OVER_SHARE = "the keyspace has used up its share of this node's connections"
_MONITORING_PATHS = frozenset({"/healthz", "/readyz", "/metrics"})


class SlotHolder(Protocol):
    """A transport, or a socket that may not have one yet."""

    def is_closing(self) -> bool: ...
    def abort(self) -> None: ...


class ConnectionSlots:
    def __init__(self, budget: Budget, metrics: Metrics, memory: Pool, connection_bytes: int) -> None:
        self.budget = budget
        self._memory = Hold(memory, "")
        self._connection_bytes = connection_bytes
        self._metrics = metrics
        self._clients: dict[SlotHolder, Hold | None] = {}  # with the share, once the keyspace is known
        self._shares = Pool(budget.clients, ratio=KEYSPACE_RATIO)
        self._reserved: set[SlotHolder] = set()
        self._provisional: dict[SlotHolder, bool] = {}  # oldest first; True once counted as refused
        self._plaintext: set[SlotHolder] = set()  # those that `--tls-mode require` refuses
        self._log = QuietLog(logger)
        metrics.add_gauge("kvstore_tls_plaintext_connections", lambda: {"": len(self._plaintext)})

    def accept(self, transport: SlotHolder) -> bool:
        """Register a new connection and return whether it has a client slot. May close it or another one."""
        if self.claim_client(transport):
            return True
        self._provisional[transport] = False
        if len(self._provisional) + len(self._reserved) > self.budget.reserved:
            oldest = next(iter(self._provisional))
            self._count_refusal(oldest)
            del self._provisional[oldest]
            oldest.abort()  # no forced reset: a peer's probe would take that for a dead process
        return False

    def claim_client(self, transport: SlotHolder) -> bool:
        """Take a client slot if one is free."""
        if len(self._clients) >= self.budget.clients or transport.is_closing():
            return False
        if not self._memory.pool.fits(self._connection_bytes):
            self._memory.pool.shed += 1
            return False
        self._vacate(transport)
        self._clients[transport] = None
        self._memory.resize(len(self._clients) * self._connection_bytes)
        return True

    @property
    def clients_max(self) -> int:
        """The budget's number, or fewer while other pools hold the memory."""
        return min(self.budget.clients, self._memory.pool.available // self._connection_bytes)

    def claim_share(self, transport: SlotHolder, keyspace: str) -> bool:
        """Count a client slot towards the first keyspace that it uses. If that fails, close the connection."""
        if transport not in self._clients or self._clients[transport] is not None:
            return True
        self._shares.total = self.clients_max
        self._clients[transport] = share = self._shares.take(keyspace)
        if share is None:
            self.count_refusal(keyspace)
        return share is not None

    def claim_reserved(self, transport: SlotHolder, request: web.BaseRequest) -> bool:
        """Let a provisional connection keep its slot for this request, or count it as refused."""
        if transport not in self._provisional:
            return False
        path = request.path
        # Forwarding streams are long-lived and unauthenticated, so they leave half of the slots to Raft and gossip.
        forwarding = PEER_HEADER in request.headers and len(self._reserved) < self.budget.reserved // 2
        if not (path.startswith("/v1/peer/") or path in _MONITORING_PATHS or (forwarding and path == "/v1/stream")):
            self._count_refusal(transport)
            return False
        del self._provisional[transport]
        self._reserved.add(transport)
        return True

    def count_plaintext(self, transport: SlotHolder) -> None:
        """Count a connection that did not use the TLS on offer, until it is released."""
        self._metrics.tls_plaintext_opened += 1
        self._plaintext.add(transport)

    def release(self, transport: SlotHolder) -> None:
        self._plaintext.discard(transport)
        self._vacate(transport)

    def _vacate(self, transport: SlotHolder) -> None:
        if (share := self._clients.pop(transport, None)) is not None:
            share.release()
        self._memory.resize(len(self._clients) * self._connection_bytes)
        self._reserved.discard(transport)
        self._provisional.pop(transport, None)

    def _count_refusal(self, transport: SlotHolder) -> None:
        if self._provisional[transport]:
            return
        self._provisional[transport] = True
        self.count_refusal()

    def count_refusal(self, keyspace: str | None = None) -> None:
        """`keyspace`: the one that has used up its share, if that is the cause."""
        self._metrics.connections_refused += 1
        which = "over" if keyspace is None else f"of keyspace {keyspace!a} near"
        budget = self.budget._replace(clients=self.clients_max)
        text = f"refusing client connections {which} the limit of {budget.clients}: {remedy_for(budget)}"
        self._log.warn("refused", text, now=asyncio.get_running_loop().time())

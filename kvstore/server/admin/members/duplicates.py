"""Tells a starting node where its identity was last seen, and remembers the second processes that were found.

The decision is the starting node's (node/duplicates).

Invariant: nothing here contacts another node, so the answers need no quorum.
Called by: admin/node_admin, admin/members/replacement.
"""

import logging

from kvstore.base import documents
from kvstore.base.errors import Unavailable
from kvstore.server.admin.peers import calls
from kvstore.server.gossip.member import is_address
from kvstore.server.meta.member_status import Gossip
from kvstore.server.replica.environment import Environment

logger = logging.getLogger(__name__)

REPORT_MS = 900_000  # after its last attempt; outlasts any supervisor's pause between two starts
DUPLICATES_MAX = 64  # the newest are kept


class Duplicates:
    def __init__(self, environment: Environment, gossip: Gossip, *, cluster: str, started_ms: int) -> None:
        self._environment = environment
        self._gossip = gossip
        self._cluster = cluster
        self._started_ms = started_ms
        self._seen: dict[tuple[str, str], tuple[str, str, int]] = {}  # (node, second address) -> name, address, when
        self.handlers = [calls.whereabouts.handled_by(self._locate), calls.note_duplicate.handled_by(self._note_here)]
        environment.metrics.add_gauge("kvstore_duplicate_processes", lambda: {"": len(self.describe())})

    def note(self, node: str, second: str, address: str = "") -> None:
        """A process at `second` has the identity of the member at `address`, by default its last known one."""
        place = self._environment.addresses.get(node)
        if place is None or not is_address(second) or not is_address(address := address or place.address):
            return
        if self._seen.pop((node, second), None) is None:
            logger.warning("a second process, at %s, has the identity of %s at %s", second, place.name, address)
        self._seen[node, second] = place.name, address, self._environment.clock.boot_ms()
        if len(self._seen) > DUPLICATES_MAX:
            del self._seen[next(iter(self._seen))]

    def describe(self) -> list[documents.Duplicate]:
        now_ms = self._environment.clock.boot_ms()
        self._seen = {key: seen for key, seen in self._seen.items() if now_ms - seen[2] < REPORT_MS}
        return [
            {"name": name, "address": address, "second_address": second, "age_ms": now_ms - at_ms}
            for (_, second), (name, address, at_ms) in sorted(self._seen.items())
        ]

    async def _locate(self, *, cluster: str, node: str) -> calls.Whereabouts:
        self._check_cluster(cluster)
        environment = self._environment
        if node == environment.node:
            return calls.Whereabouts(boot=environment.boot, uptime_ms=environment.clock.boot_ms() - self._started_ms)
        return calls.Whereabouts(member=self._gossip.member(node))

    async def _note_here(self, *, cluster: str, node: str, second: str, address: str = "") -> None:
        self._check_cluster(cluster)
        self.note(node, second, address)

    def _check_cluster(self, cluster: str) -> None:
        if cluster != self._cluster:
            raise Unavailable(f"{self._environment.config.advertise_address} belongs to another cluster")

"""Parses REST routes and maps user keys to shards.

Invariant: `END` sorts after every valid key, so unbounded ranges need no special case.
"""

from base64 import b64decode
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from kvstore.base import documents
from kvstore.base.limits import LONG_KEY_BYTES_MAX

END = b"\xff" * (LONG_KEY_BYTES_MAX + 1)


@dataclass(frozen=True, slots=True)
class ShardRoute:
    shard: int
    keyspace: str
    start: bytes
    end: bytes  # END = no bound
    leader: str  # HOST:PORT; "" = not known
    others: tuple[str, ...]  # HOST:PORT of the other voters, then of the learners

    @property
    def sources(self) -> tuple[str, ...]:
        """Addresses to read from: followers first, rotated by shard to spread the load, then the leader."""
        turn = self.shard % max(1, len(self.others))
        followers = self.others[turn:] + self.others[:turn]
        return (*followers, self.leader) if self.leader else followers


def parse_routes(answer: documents.Routes) -> list[ShardRoute]:
    """In key order within each keyspace."""
    routes = [_parse(row) for row in answer["shards"]]
    return sorted(routes, key=lambda route: (route.keyspace, route.start))


def _parse(row: documents.Route) -> ShardRoute:
    leader = row["address"] or ""
    replicas = sorted(row["replicas"], key=lambda replica: replica["role"] != "voter")
    addresses = [replica["address"] for replica in replicas if replica["address"]]
    return ShardRoute(
        shard=row["id"],
        keyspace=row["keyspace"],
        start=field_bytes(row, "start"),
        end=field_bytes(row, "end") or END,
        leader=leader,
        others=tuple(address for address in addresses if address != leader),
    )


def field_bytes(row: Mapping[str, object], name: str) -> bytes:
    """A field of bytes: text where it is UTF-8, else base64 under the name with `_base64`."""
    if f"{name}_base64" in row:
        return b64decode(str(row[f"{name}_base64"]))
    return str(row.get(name, "")).encode()


class RouteIndex:
    """Finds the route of a key in one keyspace; only a hint, as routes are."""

    def __init__(self, routes: Sequence[ShardRoute], keyspace: str) -> None:
        self._routes = [route for route in routes if route.keyspace == keyspace]
        self._starts = [route.start for route in self._routes]

    def find(self, key: bytes) -> ShardRoute | None:
        place = bisect_right(self._starts, key) - 1
        if place < 0 or key >= self._routes[place].end:
            return None
        return self._routes[place]

"""The client's routing table.

Routes arrive from GetRoutes and from rejections, possibly late and out of order. A wrong route costs a redirect but
never causes a wrong result, because the node checks the shard and its version.

Invariant: routes are sorted and do not overlap. A key in a gap triggers a refresh.
Invariant: a route is replaced only by a higher (version, term), or by more information at the same pair, or by
           one that was rounded to other grants.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator

import msgspec

from kvstore.base.shards import VIEW_SHIFT, Route


class RouteTable:
    """The routes of one keyspace."""

    def __init__(self) -> None:
        self.keyspace: int | None = None  # number; None until a node reports it
        self.only: Route | None = None  # set when one shard is the whole keyspace: saves the search
        self.starts: list[bytes] = []  # of _routes, for bisect
        self.shards: list[int] = []  # their ids
        self._routes: list[Route] = []
        self._by_id: dict[int, Route] = {}

    def __iter__(self) -> Iterator[Route]:
        return iter(self._routes)

    def __len__(self) -> int:
        return len(self._routes)

    def get(self, shard: int) -> Route | None:
        return self._by_id.get(shard)

    def find(self, key: bytes) -> Route | None:
        """The route whose range holds the key."""
        position = bisect_right(self.starts, key) - 1
        if position < 0:
            return None
        route = self._routes[position]
        return route if not route.end or key < route.end else None

    def find_below(self, end: bytes) -> Route | None:
        """The route that holds the keys just below `end`; b"" = the last of the keyspace."""
        position = (bisect_left(self.starts, end) if end else len(self.starts)) - 1
        if position < 0:
            return None
        route = self._routes[position]
        if not route.end:
            return route
        return route if end and end <= route.end else None

    def merge(self, routes: Iterable[Route]) -> bool:
        """Adopt newer routes, and return whether anything changed."""
        changed = False
        for route in routes:
            if route.keyspace == self.keyspace:
                changed |= self._merge_one(route)
        if changed:
            self._check()
        return changed

    def clear(self) -> None:
        """Forget the routes, but not whose they were."""
        self._routes, self.starts, self._by_id = [], [], {}
        self._check()

    def deny(self, shard: int, *, address: str, node: str | None) -> Route | None:
        """Clear the route's leader if it is this node, which denied leading. Returns the current route."""
        route = self._by_id.get(shard)
        if route is None or (route.address != address and (route.leader is None or route.leader != node)):
            return route
        denied = msgspec.structs.replace(route, leader=None, address=None)
        self._routes[self._routes.index(route)] = denied
        self._by_id[shard] = denied
        self._check()
        return denied

    def addresses(self) -> dict[str, None]:
        """HOST:PORT of every node that holds a replica or leads, in key order (a dict keeps the order)."""
        found: dict[str, None] = {}
        for route in self._routes:
            if route.address:
                found[route.address] = None
            for _, address, _ in route.replicas:
                found[address] = None
        return found

    def _merge_one(self, new: Route) -> bool:
        known = self._by_id.get(new.id)
        if known == new:
            return False
        first, last = self._overlap(new)
        for old in self._routes[first:last]:
            if _is_later(old, new) or (old.version == new.version and not _same_but_newer(old, new)):
                return False
        if known is not None and _is_later(known, new):
            return False
        for old in self._routes[first:last]:
            del self._by_id[old.id]
        self._routes[first:last] = [new]
        self.starts[first:last] = [new.start]
        if new.id in self._by_id:  # the shard's older range did not even touch the new one
            position = self._routes.index(self._by_id[new.id])
            del self._routes[position], self.starts[position]
        self._by_id[new.id] = new
        return True

    def _overlap(self, new: Route) -> tuple[int, int]:
        """[first, last) positions of the routes that overlap the new one, or where it belongs if none does."""
        first = bisect_right(self.starts, new.start) - 1
        if first < 0 or (self._routes[first].end and self._routes[first].end <= new.start):
            first += 1
        last = bisect_left(self.starts, new.end) if new.end else len(self.starts)
        return first, max(first, last)

    def _check(self) -> None:
        """Update `only` and `shards`, and assert the invariant."""
        self.shards = [route.id for route in self._routes]
        whole = len(self._routes) == 1 and not self._routes[0].start and not self._routes[0].end
        self.only = self._routes[0] if whole else None
        for left, right in zip(self._routes, self._routes[1:], strict=False):
            assert left.end
            assert left.end <= right.start


def _is_later(old: Route, new: Route) -> bool:
    return old.version > new.version and old.version >> VIEW_SHIFT == new.version >> VIEW_SHIFT


def _same_but_newer(old: Route, new: Route) -> bool:
    """Whether `new` says more about the same shard at the same version."""
    if old.id != new.id:
        return False
    if new.term != old.term:
        return new.term > old.term
    if (new.leader is None) != (old.leader is None):
        return new.leader is not None
    return new.conf > old.conf

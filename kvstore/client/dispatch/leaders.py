"""Tracks the shards whose operations may share a frame with those of their leader's other shards.

A shard is confirmed when its leader answers one of its own frames in full. It is dropped at any sign of trouble: a
refusal, a slow answer, another leader or a lost connection. Its operations then use per-shard frames, which redirect
and back off without delaying other shards.

Invariant: every link in `links` is open, and its node serves Gets and Writes.
Invariant: a wrong entry costs a round trip but never causes a wrong result, because the node locates each key itself.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable

from kvstore.client.dispatch.pending import Pending
from kvstore.client.network.link import Link
from kvstore.client.network.routes import RouteTable


class Leaders:
    def __init__(self, routes: RouteTable) -> None:
        self.links: dict[int, Link] = {}  # by shard
        self._routes = routes

    def group(self, pendings: list[Pending]) -> dict[Link | None, list[Pending]]:
        """The operations by confirmed leader, in order. Those without one are listed under None."""
        routes, link_of = self._routes, self.links.get
        if not self.links:
            return {None: pendings}
        if routes.only is not None:
            return {link_of(routes.only.id): pendings}
        starts, shards = routes.starts, routes.shards
        groups: dict[Link | None, list[Pending]] = defaultdict(list)
        for pending in pendings:  # a key in a gap goes with a neighbour's
            groups[link_of(shards[bisect_right(starts, pending.key) - 1])].append(pending)
        return groups

    def drop_shards_of(self, pendings: Iterable[Pending]) -> None:
        starts, shards = self._routes.starts, self._routes.shards
        for pending in pendings:
            self.links.pop(shards[bisect_right(starts, pending.key) - 1], None)

    def drop_link(self, lost: Link) -> None:
        self.links = {shard: link for shard, link in self.links.items() if link is not lost}

    def drop_outdated(self) -> None:
        """Call this after the routes have changed."""
        self.links = {
            shard: link
            for shard, link in self.links.items()
            if (route := self._routes.get(shard)) is not None and route.leader == link.node
        }

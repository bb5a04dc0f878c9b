"""Tracks the shards whose operations may share a frame with those of their leader's other shards.

A shard is confirmed when its leader answers one of its own frames in full. It is dropped at any sign of trouble: a
refusal, a slow answer, another leader or a lost connection. Its operations then use per-shard frames, which redirect
and back off without delaying other shards.

Invariant: every share in `shares` has an open link, and its node serves Gets and Writes.
Invariant: a wrong entry costs a round trip but never causes a wrong result, because the node locates each key itself.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable

from kvstore.client.dispatch.pending import Pending
from kvstore.client.dispatch.share import Share
from kvstore.client.network.routes import RouteTable


class Leaders:
    def __init__(self, routes: RouteTable) -> None:
        self.shares: dict[int, Share] = {}  # by shard
        self._routes = routes

    def group(self, pendings: list[Pending]) -> dict[Share | None, list[Pending]]:
        """The operations by confirmed leader, in order. Those without one are listed under None."""
        routes, share_of = self._routes, self.shares.get
        if not self.shares:
            return {None: pendings}
        if routes.only is not None:
            return {share_of(routes.only.id): pendings}
        starts, shards = routes.starts, routes.shards
        groups: dict[Share | None, list[Pending]] = defaultdict(list)
        for pending in pendings:  # a key in a gap goes with a neighbour's
            groups[share_of(shards[bisect_right(starts, pending.key) - 1])].append(pending)
        return groups

    def drop_shards_of(self, pendings: Iterable[Pending]) -> None:
        if not self.shares:
            return
        starts, shards = self._routes.starts, self._routes.shards
        for pending in pendings:
            self.shares.pop(shards[bisect_right(starts, pending.key) - 1], None)

    def drop_share(self, lost: Share) -> None:
        self.shares = {shard: share for shard, share in self.shares.items() if share is not lost}

    def drop_outdated(self) -> None:
        """Call this after the routes have changed."""
        self.shares = {
            shard: share
            for shard, share in self.shares.items()
            if (route := self._routes.get(shard)) is not None and route.leader == share.link.node
        }

"""Routes as a client needs them: of a shard, from its descriptor and the leader that a replica knows; of some keys.

Invariant: a route without a leader names no term: it hides nothing that others know of one.
Called by: replica, refusals, splits, router.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable

from kvstore.base.shards import Route, ShardDescriptor, user_bounds
from kvstore.replica.environment import Environment, NodeAddress

ROUTES_MAX = 64  # routes in one refusal, some 10 KiB; who touches more shards at once asks for all routes


def route_of(descriptor: ShardDescriptor, leader: NodeAddress | None, term: int, environment: Environment) -> Route:
    """`term`: of the replica that knows the leader."""
    start, end = user_bounds(descriptor)
    places = tuple(
        (place.name, place.address, int(replica.role))
        for replica in descriptor.replicas
        if (place := environment.address_of(replica.node)) is not None
    )
    return Route(
        id=descriptor.id,
        keyspace=descriptor.keyspace,
        start=start,
        end=end,
        version=descriptor.version,
        conf=descriptor.conf,
        term=term if leader else 0,
        leader=leader.name if leader else None,
        address=leader.address if leader else None,
        replicas=places,
    )


def routes_of_keys(keys: Iterable[bytes], find: Callable[[bytes], Route | None]) -> tuple[Route, ...]:
    """Of the shards that hold the user's keys, in their order, as far as `find` knows them; with TOLD_MAX look-ups."""
    ordered = sorted(keys)
    found: list[Route] = []
    position = 0
    for _ in range(ROUTES_MAX):
        if position == len(ordered):
            break
        route = find(ordered[position])
        position += 1
        if route is not None:
            found.append(route)
            position = bisect_left(ordered, route.end, position) if route.end else len(ordered)
    return tuple(found)

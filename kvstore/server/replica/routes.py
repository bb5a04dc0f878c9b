"""Builds the routes that are sent to clients.

Invariant: a route without a leader has term 0, so it never overrides a route that names one.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable

from kvstore.base.shards import Route, ShardDescriptor, user_bounds
from kvstore.server.replica.environment import Environment, NodeAddress

ROUTES_MAX = 64  # per refusal, about 10 KiB; a client that needs more fetches all routes


def route_of(descriptor: ShardDescriptor, leader: NodeAddress | None, term: int, environment: Environment) -> Route:
    """`term` is the term in which `leader` is known to lead."""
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
    """Known routes for the user keys, in key order, using at most ROUTES_MAX lookups."""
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

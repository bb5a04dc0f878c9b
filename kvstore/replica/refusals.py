"""What a replica says to who has come to the wrong place: where the right one is, as far as this node knows.

Invariant: who comes with an old epoch hears of the shards that hold its keys now, of TOLD_MAX at most (routes), from
           whatever replica it asks: so an old route costs one refusal. Where there is none, the router does the same.
Called by: replica, reading, reshape.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from kvstore.base.errors import Code
from kvstore.base.operations import Mutation, ReadOperation, first_key
from kvstore.base.shards import Route
from kvstore.base.stream import Mutate, Read, Refused
from kvstore.replica.requests import refusal
from kvstore.state.shard import ShardState

if TYPE_CHECKING:
    from kvstore.replica.replica import Replica


def refuse_here(replica: Replica, frame_id: int) -> Refused:
    """The refusal of a replica that does not lead, with its best hint, or that was stopped."""
    if replica.failed:
        return refusal(frame_id, Code.UNAVAILABLE, f"this replica was stopped: {replica.failed}")
    route = replica.route()
    return refusal(frame_id, Code.NOT_LEADER, routes=() if route is None else (route,))


def refuse_as_follower(
    replica: Replica, frame: Mutate | Read, operations: Sequence[Mutation | ReadOperation]
) -> Refused:
    """As `refuse_here`; but who comes with an old epoch would be refused by the leader, too. Still NOT_LEADER: the
    leader may know the answer to a retry."""
    refused = refuse_here(replica, frame.id)
    state = replica.state
    if refused.code == Code.NOT_LEADER and state is not None and frame.version < state.descriptor.version:
        refused.routes = _routes(replica, state, operations)
    return refused


def refuse_route(replica: Replica, frame_id: int, operations: Sequence[Mutation | ReadOperation]) -> Refused:
    """The refusal of a frame whose epoch or keys are not this shard's. Definite also for a write that was in the log:
    this attempt at it has done nothing."""
    state = replica.state
    if state is None:
        return refusal(frame_id, Code.STALE_ROUTE)
    return refusal(frame_id, Code.STALE_ROUTE, stamp=state.stamp, routes=_routes(replica, state, operations))


def _routes(replica: Replica, state: ShardState, operations: Sequence[Mutation | ReadOperation]) -> tuple[Route, ...]:
    """Of the shards that hold the operations' keys, and of this one."""
    found = replica.environment.find_routes(state.descriptor.keyspace, list(map(first_key, operations)))
    told = [route for route in (replica.splits.child_route(), *found, replica.route()) if route is not None]
    told.sort(key=lambda route: (route.version, route.term, route.conf))  # a replica that was removed knows less
    return tuple({route.id: route for route in told}.values())

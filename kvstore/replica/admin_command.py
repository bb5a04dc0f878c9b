"""A wish to change the shard itself (a split, a step of a merge): into the log, and back to who asked.

Invariant: what a wish is refused for is looked at when it is staged, and again when its entry is applied, where it
           decides: then the shard may be another one.
Called by: splits, merges.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvstore.base.errors import Code
from kvstore.base.operations import Failure
from kvstore.base.stream import Results
from kvstore.base.versions import Feature
from kvstore.replica.proposals import ProposedEntry
from kvstore.replica.refusals import refuse_here
from kvstore.replica.requests import AdminRequest, ReplyTo, refusal
from kvstore.state.command import AdminCommand, PrepareMerge

if TYPE_CHECKING:
    from kvstore.replica.replica import Replica


def stage(
    replica: Replica, reshape: AdminCommand, refused: Failure | None, *, timeout_ms: int, reply: ReplyTo
) -> AdminRequest | None:
    """Queue it, or refuse it definitely at once. `refused`: why the shard, as it is now, would not do it."""
    if replica.failed or not replica.is_leader or replica.state is None:
        reply(refuse_here(replica, 0))
        return None
    version = replica.environment.cluster_version
    if isinstance(reshape, PrepareMerge) and not version.allows(Feature.MERGE):  # what follows from one is carried out
        reply(refusal(0, Code.UNAVAILABLE, version.refusal(Feature.MERGE), definite=True))
        return None
    if refused is not None:
        reply(refusal(0, Code(refused.code), refused.message, definite=True))
        return None
    deadline_ms = replica.deadline(timeout_ms)
    request = AdminRequest(
        frame_id=0, reply=reply, deadline_ms=deadline_ms, reshape=reshape, among_equals=version.at_least("0.2.0")
    )
    if not replica.proposals.stage(request):
        reply(refusal(0, Code.OVERLOADED, "too many writes wait for their proposal"))
        return None
    return request


def answer(own: ProposedEntry | None, stamp: int, outcome: Failure | int) -> None:
    """Tell who asked here what became of the applied entry."""
    for request in own.requests if own is not None else ():
        if isinstance(outcome, Failure):
            request.answer(refusal(request.frame_id, Code(outcome.code), outcome.message, definite=True))
        else:
            request.answer(Results(request.frame_id, stamp, [outcome]))

"""Checks and replies for admin commands: splits and merge steps, which change the shard itself.

Invariant: a command is checked when staged and again when applied. The second check decides, because the shard may
           have changed in between.
"""

from kvstore.base.errors import Code
from kvstore.operations import Failure
from kvstore.server.replica.proposals import ProposedEntry
from kvstore.server.replica.requests import refusal
from kvstore.server.state.command import AdminCommand, BarMerge, CommitMerge, PrepareMerge, RollbackMerge, Split
from kvstore.server.state.merge import FROZEN, refuses_freeze
from kvstore.server.state.shard import ShardState
from kvstore.server.state.split import divide
from kvstore.wire.stream import Results


def check(state: ShardState, command: AdminCommand, *, freezing: bool) -> Failure | None:
    """Why the shard would reject the command now. `freezing`: it is frozen, or a PrepareMerge is pending."""
    match command:
        case Split():
            halves = FROZEN if freezing else divide(state.descriptor, state.conf_state, command)
            return halves if isinstance(halves, Failure) else None
        case PrepareMerge():
            return FROZEN if freezing else refuses_freeze(state.descriptor, state.conf_state, command)
        case CommitMerge():
            return state.refuses_merge(command)
        case BarMerge():
            return FROZEN if state.merging is not None else None
        case RollbackMerge():
            return None


def answer(own: ProposedEntry | None, stamp: int, outcome: Failure | int) -> None:
    """Send an applied command's outcome to its caller, if it was proposed here."""
    for request in own.requests if own is not None else ():
        if isinstance(outcome, Failure):
            request.answer(refusal(request.frame_id, Code(outcome.code), outcome.message, definite=True))
        else:
            request.answer(Results(request.frame_id, stamp, [outcome]))

"""Pure quorum calculations for acknowledged indexes and votes.

Invariant: any two quorums of a configuration, joint or not, share a voter.
Invariant: an empty configuration agrees to everything, so a joint one with an empty half behaves like the other half.

Paper: 6. Thesis: 4.3.
"""

from collections.abc import Iterable, Mapping
from enum import IntEnum

INDEX_INFINITE = (1 << 63) - 1
"""The commit index of the empty configuration."""


class VoteResult(IntEnum):
    PENDING = 0  # depends on the outstanding votes
    LOST = 1  # cannot win even with all outstanding votes
    WON = 2


def majority_index(acknowledged: list[int]) -> int:
    """The highest index acknowledged by a majority. Takes one value per voter (0 = none) and sorts the list."""
    if not acknowledged:
        return INDEX_INFINITE
    acknowledged.sort()
    return acknowledged[(len(acknowledged) - 1) >> 1]


def joint_index(incoming: list[int], outgoing: list[int]) -> int:
    """The highest index that majorities of both halves acknowledged."""
    if not outgoing:
        return majority_index(incoming)
    return min(majority_index(incoming), majority_index(outgoing))


def majority_vote(voters: Iterable[int], votes: Mapping[int, bool]) -> VoteResult:
    """Tally `votes`, ignoring non-voters."""
    size = granted = missing = 0
    for voter in voters:
        size += 1
        vote = votes.get(voter)
        if vote is None:
            missing += 1
        elif vote:
            granted += 1
    if size == 0:
        return VoteResult.WON
    needed = size // 2 + 1
    if granted >= needed:
        return VoteResult.WON
    return VoteResult.PENDING if granted + missing >= needed else VoteResult.LOST


def joint_vote(incoming: Iterable[int], outgoing: Iterable[int], votes: Mapping[int, bool]) -> VoteResult:
    """Won when both halves are won, lost when one is lost."""
    first = majority_vote(incoming, votes)
    second = majority_vote(outgoing, votes)
    if first == second:
        return first
    if VoteResult.LOST in (first, second):
        return VoteResult.LOST
    return VoteResult.PENDING

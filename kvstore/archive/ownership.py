"""Decides which history of a location a cluster may write to. Pure; `location` gathers the facts.

A history has one owner. A descendant, by recovery or restore, takes it over only if the history shows no sign of the
owner since that recovery or restore began. Otherwise the descendant may be a rehearsal.

Invariant: nothing is written for a cluster that is not related to the history.
Invariant: a history only moves forward. A former owner starts a separate one, so it is neither locked out nor hides the
           newer cuts with its own.
Invariant: only a follower or a promotion moves a history to another cluster. A single cut, as from a copy's cron job,
           never does.
Invariant: only a promotion makes another cluster refuse its clients, and only until that is itself promoted.
Invariant: a history that moves to a promoted cluster is marked, even if the promotion itself could not reach it.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from kvstore.archive.cluster import Descent
from kvstore.archive.cuts import ClusterManifest
from kvstore.archive.histories import adopted_id
from kvstore.base.ids import family_of
from kvstore.base.times import format_ms


class Refused(Exception):
    """This follower must not write to the location."""


class NotAnArchive(Refused):
    """The location holds other files."""


class ForeignArchive(Refused):
    """The archive belongs to another cluster."""


class NotContinued(ForeignArchive):
    """A cut on request met the archive of a related cluster."""


class OwnerSeen(ForeignArchive):
    """The archive's cluster has outlived the beginning of this descendant."""


class Inactive(Refused):
    """The cluster has a role in which it stores no cuts."""


class Replaced(ForeignArchive):
    """Another cluster was promoted in this one's place."""

    def __init__(self, newest: ClusterManifest) -> None:
        super().__init__(f"cluster {newest.cluster} was promoted, and has replaced this one")
        self.newest = newest


@dataclass(frozen=True, slots=True)
class Claimant:
    cluster: str
    descent: Descent
    adopt: bool = False  # start a separate history instead of being refused
    guest: bool = False  # it stores one cut


@dataclass(frozen=True, slots=True)
class History:
    newest: ClusterManifest
    written_ms: int = 0  # the last sign of its owner; needed only if it is related to the claimant
    is_followed: bool = False  # that time has been seen to advance


class Choice(NamedTuple):
    history: str
    takes_from: str = ""  # the cluster that owns it until now
    problem: str = ""  # why a separate history begins
    marks: bool = False  # that cluster must refuse its clients


def is_related(newest: ClusterManifest, cluster: str, ancestors: Sequence[str]) -> bool:
    return not set(map(family_of, newest.clusters)).isdisjoint(map(family_of, [cluster, *ancestors]))


def is_replaced(newest: ClusterManifest, cluster: str, descent: Descent) -> bool:
    """A cluster's own promotion, restore or recovery outranks an earlier mark."""
    marks = newest.replaced.items()
    return any(family_of(one) == family_of(cluster) and at_ms > descent.latest_ms for one, at_ms in marks)


def is_former_owner(newest: ClusterManifest, cluster: str, descent: Descent) -> bool:
    """One that has outranked its mark is a descendant again."""
    return cluster in newest.earlier and newest.replaced.get(cluster, math.inf) > descent.latest_ms


def own_history(histories: Mapping[str, History], cluster: str) -> str | None:
    return next((name for name, one in current_histories(histories).items() if one.newest.cluster == cluster), None)


def choose(histories: Mapping[str, History], claimant: Claimant) -> Choice:
    """`histories` is not empty, and has the preferred ones first. Raises Refused."""
    cluster = claimant.cluster
    if (own := own_history(histories, cluster)) is not None:
        return Choice(own)
    for history in histories.values():
        if is_replaced(history.newest, cluster, claimant.descent):
            raise Replaced(history.newest)
    refusal = ForeignArchive(f"it belongs to cluster {_owner(histories)}, and this is cluster {cluster}")
    for name, history in current_histories(histories).items():
        newest = history.newest
        if not is_related(newest, cluster, claimant.descent.ancestors):
            continue
        if claimant.guest:
            raise NotContinued(f"it belongs to cluster {newest.cluster}, and this is cluster {cluster}")
        if is_former_owner(newest, cluster, claimant.descent):
            problem = f"cluster {newest.cluster} has taken over from cluster {cluster}"
            return Choice(adopted_id(cluster, histories), problem=problem)
        if not (sign := _sign_of_owner(history, claimant.descent)):
            return Choice(name, takes_from=newest.cluster, marks=claimant.descent.is_promoted)
        refusal = OwnerSeen(f"cluster {newest.cluster} {sign}, and this is cluster {cluster}")
    if not claimant.adopt:
        raise refusal
    return Choice(adopted_id(cluster, histories), problem=str(refusal))


def current_histories(histories: Mapping[str, History]) -> dict[str, History]:
    """A closed history stays current while its successor is empty."""
    return {name: one for name, one in histories.items() if one.newest.successor not in histories}


def _owner(histories: Mapping[str, History]) -> str:
    return next(iter(histories.values())).newest.cluster


def is_after_copy(time_ms: int, newest: ClusterManifest, descent: Descent) -> bool:
    """Whether the descendant's restore or recovery had begun by then. Releases before 0.6 did not record that."""
    families = set(map(family_of, newest.clusters))
    began = [at_ms for cluster, at_ms in descent.began_ms.items() if family_of(cluster) in families]
    return time_ms > max(began, default=time_ms)


def _sign_of_owner(history: History, descent: Descent) -> str:
    """Empty if there is none."""
    if history.is_followed:
        return "is still being archived there"
    if is_after_copy(history.written_ms, history.newest, descent):
        return f"was still being archived there at {format_ms(history.written_ms)}, after this copy of it was begun"
    return ""

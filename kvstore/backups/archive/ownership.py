"""Decides which history of a location a cluster may write to. Pure; `location` gathers the facts.

A history has one owner. A restored cluster takes it over only by a promotion, since it may be a rehearsal. A recovered
one needs none, unless the history shows a sign of the owner since the recovery began.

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

from kvstore.backups.archive.cluster import Descent
from kvstore.backups.archive.cuts import ClusterManifest
from kvstore.backups.archive.histories import adopted_id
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


class NotPromoted(ForeignArchive):
    """The archive's cluster may still be serving, beside this descendant."""


class Gone(Refused):
    """The location has lost its archive, as a mount point does without its volume."""


class Behind(Refused):
    """The cluster lacks writes that its archive has."""

    def __init__(self, reason: str, period: int, *, has_standby: bool = False) -> None:
        super().__init__(f"the cluster is behind its archive, so it stores no cuts: {reason}")
        self.period = period  # in which that was seen
        self.has_standby = has_standby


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


class Choice(NamedTuple):
    history: str
    takes_from: str = ""  # the cluster that owns it until now
    problem: str = ""  # why a separate history begins
    marks: bool = False  # that cluster must refuse its clients
    archives: frozenset[str] = frozenset()  # its id and those of the closed histories, unless it is a new one


def is_related(newest: ClusterManifest, cluster: str, ancestors: Sequence[str]) -> bool:
    return not set(map(family_of, newest.clusters)).isdisjoint(map(family_of, [cluster, *ancestors]))


def is_replaced(newest: ClusterManifest, cluster: str, descent: Descent) -> bool:
    """Only a cluster's own promotion outranks an earlier mark."""
    marks = newest.replaced.items()
    return any(family_of(one) == family_of(cluster) and at_ms > descent.promoted_ms for one, at_ms in marks)


def is_former_owner(newest: ClusterManifest, cluster: str, descent: Descent) -> bool:
    """One that has outranked its mark is a descendant again."""
    return cluster in newest.earlier and newest.replaced.get(cluster, math.inf) > descent.promoted_ms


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
        if not (doubt := _doubt(history, claimant)):
            return Choice(name, takes_from=newest.cluster, marks=claimant.descent.is_promoted)
        refusal = NotPromoted(f"cluster {newest.cluster} {doubt}, and this is cluster {cluster}")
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


def _doubt(history: History, claimant: Claimant) -> str:
    """Why the descendant may not take the history over, or ""."""
    descent = claimant.descent
    if not descent.is_promoted and family_of(history.newest.cluster) != family_of(claimant.cluster):
        return "may still be serving"
    if not descent.owes_mark and is_after_copy(history.written_ms, history.newest, descent):
        return f"was still being archived there at {format_ms(history.written_ms)}, after this copy of it was begun"
    return ""

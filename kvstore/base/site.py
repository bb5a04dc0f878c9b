"""A cluster's role among the sites that share an archive, and a standby's progress: in REST and in the meta group.

Invariant: decoding checks every bound, so a decoded document is safe to store.
"""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from kvstore.base.errors import NotActive
from kvstore.base.limits import REVISION_RESTORED_MAX
from kvstore.base.policy_document import CredentialEntry, Name, TenantEntry, UnixMs, check_name

ENTRIES_MAX = 200  # of each list in one change; together they fit in a batch of the meta group
PROBLEM_CHARS_MAX = 500

Role = Literal["active", "fenced", "demoted", "standby", "promoting"]
"""Only an active cluster serves clients.

fenced     It may hold writes that the archive lacks: its demotion is unfinished, or another cluster was promoted.
demoted    Its operator has given it up, so it may be overwritten.
standby    It applies the cuts of an archive.
promoting  It has applied its last cut, and its shards are being opened.
"""
PASSIVE: tuple[Role, ...] = ("fenced", "demoted", "standby")  # the shards refuse writes, and their timers stand still
NEXT_ROLES: dict[Role, tuple[Role, ...]] = {
    "active": ("fenced", "standby"),
    "fenced": ("demoted", "standby", "promoting"),
    "demoted": ("standby", "promoting"),
    "standby": ("promoting",),
    "promoting": ("active",),
}
CONDITIONS: dict[str, str] = {
    "active": "is active",
    "fenced": "is fenced, because it is being demoted or another cluster was promoted",
    "demoted": "was demoted",
    "standby": "is a standby",
    "promoting": "is being promoted",
}

_Id = Annotated[str, Meta(max_length=64)]
_Number = Annotated[int, Meta(ge=0, le=REVISION_RESTORED_MAX)]
Printable = Annotated[str, Meta(pattern=r"^[ -~]*$(?!\n)", max_length=PROBLEM_CHARS_MAX)]
_Few = Meta(max_length=ENTRIES_MAX)


class _Document(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    pass


class AppliedCut(_Document, frozen=True, kw_only=True):
    """The last cut that a keyspace has applied whole, and the one that it has begun.

    Without a `checksum`, the keyspace is being loaded. `target` is the checksum of the cut that is being applied.
    `clock_ms` has certainly passed between the load and this cut. `fence` is the revision of the latest attempt.
    """

    archive: _Id
    cluster: _Id
    series: _Id
    number: _Number = 0
    checksum: _Id = ""
    time_ms: UnixMs = 0
    revision: _Number = 0
    restoring: bool = False
    clock_ms: _Number = 0
    target: _Id = ""
    fence: _Number = 0

    @property
    def is_whole(self) -> bool:
        return bool(self.checksum) and not self.target


class KeyspaceCut(_Document, frozen=True):
    keyspace: _Number
    cut: AppliedCut


class Following(_Document, frozen=True, kw_only=True):
    """The report of a standby's applier.

    `source` is the cluster whose data the standby has, and `manifest` numbers the newest of `archive` that it has seen.
    `applying` is the `fence` of the attempt in progress, or 0.
    `kept` names the standby's own credentials. `current_ms` says when each keyspace last equalled the source's.
    `written_ms` is the time of the archive's last write; `heard_ms` when that was first seen, by the standby's clock.
    """

    applier: _Id
    location: Printable
    archive: _Id = ""
    manifest: _Number = 0
    source: _Id = ""
    interval_seconds: Annotated[float, Meta(ge=0, le=10**9)] = 0.0
    applying: _Number = 0
    problem: Printable = ""
    kept: Annotated[tuple[Name, ...], Meta(max_length=20_000)] = ()
    current_ms: Annotated[dict[str, UnixMs], Meta(max_length=2_000)] = {}
    written_ms: UnixMs = 0
    heard_ms: UnixMs = 0

    def __post_init__(self) -> None:
        for name in self.kept:
            check_name(name, "credential")


class SiteChange(_Document, frozen=True, kw_only=True):
    """Takes effect only if `turn` is the cluster's plus one. Repeating it with the same `id` changes nothing.

    All but `role` is for a standby. Keyspaces are given by their numbers, except in `limits`.
    """

    turn: _Number
    id: Annotated[str, Meta(min_length=1, max_length=64)]
    role: Role | None = None
    following: Following | None = None
    cuts: Annotated[tuple[KeyspaceCut, ...], _Few] = ()
    credentials: Annotated[tuple[CredentialEntry, ...], _Few] = ()
    revoked: Annotated[tuple[Name, ...], _Few] = ()
    limits: Annotated[tuple[TenantEntry, ...], _Few] = ()
    deleted: Annotated[tuple[_Number, ...], _Few] = ()

    def __post_init__(self) -> None:
        for name in self.revoked:
            check_name(name, "credential")

    @property
    def is_report(self) -> bool:
        return not (self.role or self.credentials or self.revoked or self.limits or self.deleted)


class Site(msgspec.Struct, frozen=True, omit_defaults=True):
    """The part that every node knows, from the policy."""

    role: Role = "active"
    epoch: int = 0  # see `is_passive`
    locks: int = 0  # the number of LOCK_KEYSPACE, which is open in every role
    archive: str = ""  # the id of the archive that it shares with another site, which makes it paired

    def as_role(self, role: Role) -> Site:
        return msgspec.structs.replace(
            self, role=role, epoch=self.epoch + ((role in PASSIVE) != is_passive(self.epoch))
        )


FOUNDED_AS_STANDBY = Site("standby")
"""What a founder with --initial-role standby takes the site for, until the meta group has recorded a role."""


def is_passive(epoch: int) -> bool:
    """A site's epoch counts the changes between a PASSIVE role and another, so the later of two is the higher."""
    return epoch % 2 == 1


def refusal(site: Site) -> NotActive:
    return NotActive(f"the cluster {CONDITIONS[site.role]}, so it serves no clients")

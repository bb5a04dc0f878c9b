"""A cluster's role among the sites that share an archive, and a standby's progress: in REST and in the meta group.

The commands that switch sites and apply cuts can be killed, repeated, or overtaken by their own delayed requests. Four
numbers let a node recognize what is outdated:

    `turn`    Counts the changes of the site's record in the meta group. A change names the next turn, so of two
              writers one fails.
    `epoch`   Counts how often the shards have closed or opened, so it is odd while they are passive. Shards store it
              too, and an applier's write is for one epoch.
    `period`  The time of the site's last promotion. Cuts carry it, which orders those of both sites.
    `fence`   The revision of an attempt to apply a cut. Each is higher than the last, and a shard ignores a lower one.

For example, a site is demoted and later promoted again. Each change of its role takes a turn.

    Role        Epoch
    active        0
    fenced        1     the shards refuse writes, so the last cuts are final
    demoted       1     those cuts are stored, and the other site can be promoted
    standby       1     it applies the other site's cuts, each attempt with a new fence
    promoting     2     a new period begins, and the shards open; a delayed write of epoch 1 is now refused
    active        2

Invariant: a role changes only along a row of TRANSITIONS.
Invariant: decoding checks every bound, so a decoded document is safe to store.
"""

from typing import Annotated, Literal, NamedTuple

import msgspec
from msgspec import Meta

from kvstore.base.errors import NotActive
from kvstore.base.limits import REVISION_RESTORED_MAX
from kvstore.base.policy_document import CredentialEntry, Name, TenantEntry, UnixMs, check_name

ENTRIES_MAX = 200  # of each list in one change; together they fit in a batch of the meta group
PROBLEM_CHARS_MAX = 500
OWN = "own"  # in place of a checksum: the keyspace is as the cluster's own last active period has left it

Role = Literal["active", "fenced", "demoted", "standby", "promoting"]
"""Only an active cluster serves clients, and a paired one only while it is open (server/meta/site_door.py).

fenced     It may differ from the archive: its demotion is unfinished, it has lost writes, or it was replaced.
demoted    Its operator has given it up, so it may be overwritten.
standby    It applies the cuts of an archive.
promoting  It has applied its last cut, and its shards are being opened.
"""
PASSIVE: tuple[Role, ...] = ("fenced", "demoted", "standby")  # the shards refuse clients, and nothing expires
Event = Literal["fence", "give up", "stand by", "seal", "serve"]


class Transition(NamedTuple):
    before: tuple[Role, ...]
    after: Role


TRANSITIONS: dict[Event, Transition] = {
    # A demotion begins; or the archive shows that the cluster was replaced, or has lost writes; or a promotion of an
    # active cluster needs passive shards.
    "fence": Transition(("active", "promoting"), "fenced"),
    # Only `kvctl standby demote`. It has stored the last cuts, unless the cluster was replaced or has lost writes.
    "give up": Transition(("fenced",), "demoted"),
    # An active cluster is empty, and does not own the archive. A demoted one's successor has stored a cut.
    "stand by": Transition(("active", "demoted"), "standby"),
    # A promotion has marked the archive, raised the revisions and set the timers. A new period begins.
    "seal": Transition(("fenced", "demoted", "standby"), "promoting"),
    # Every shard takes writes again.
    "serve": Transition(("promoting",), "active"),
}
CONDITIONS: dict[str, str] = {
    "active": "is active",
    "fenced": "is fenced, because it is being demoted, it has lost writes, or another cluster was promoted",
    "demoted": "was demoted",
    "standby": "is a standby",
    "promoting": "is being promoted",
}
CLOSED = "is closed until it has learned that it is still the active site"

_Id = Annotated[str, Meta(max_length=64)]
_Number = Annotated[int, Meta(ge=0, le=REVISION_RESTORED_MAX)]
Printable = Annotated[str, Meta(pattern=r"^[ -~]*$(?!\n)", max_length=PROBLEM_CHARS_MAX)]
_Few = Meta(max_length=ENTRIES_MAX)
Names = Annotated[tuple[Name, ...], Meta(max_length=20_000)]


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
    period: UnixMs = 0
    number: _Number = 0
    checksum: _Id = ""
    time_ms: UnixMs = 0
    revision: _Number = 0
    restoring: bool = False
    restored_copy: bool = False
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
    `unanswered`: the active site does not see the standby's greeting.
    """

    applier: _Id
    location: Printable
    archive: _Id = ""
    manifest: _Number = 0
    source: _Id = ""
    interval_seconds: Annotated[float, Meta(ge=0, le=10**9)] = 0.0
    applying: _Number = 0
    problem: Printable = ""
    kept: Names = ()
    current_ms: Annotated[dict[str, UnixMs], Meta(max_length=2_000)] = {}
    unanswered: bool = False
    written_ms: UnixMs = 0  # unused, like the next: records of 0.6 have them
    heard_ms: UnixMs = 0

    def __post_init__(self) -> None:
        for name in self.kept:
            check_name(name, "credential")


class SiteChange(_Document, frozen=True, kw_only=True):
    """Takes effect only if `turn` is the cluster's plus one. Repeating it with the same `id` changes nothing.

    `archive` pairs the site, or with "" ends that. `period` goes with the role `promoting`, and `own` names the
    credentials that each site has for itself. The rest is for a standby. Keyspaces are given by their numbers, except
    in `limits`.
    """

    turn: _Number
    id: Annotated[str, Meta(min_length=1, max_length=64)]
    role: Role | None = None
    archive: _Id | None = None
    period: UnixMs = 0
    own: Names | None = None
    following: Following | None = None
    cuts: Annotated[tuple[KeyspaceCut, ...], _Few] = ()
    credentials: Annotated[tuple[CredentialEntry, ...], _Few] = ()
    revoked: Annotated[tuple[Name, ...], _Few] = ()
    limits: Annotated[tuple[TenantEntry, ...], _Few] = ()
    deleted: Annotated[tuple[_Number, ...], _Few] = ()

    def __post_init__(self) -> None:
        for name in (*self.revoked, *(self.own or ())):
            check_name(name, "credential")

    @property
    def is_report(self) -> bool:
        return self == SiteChange(turn=self.turn, id=self.id, following=self.following, cuts=self.cuts)

    @property
    def is_for_standby(self) -> bool:
        return bool(self.following or self.cuts or self.credentials or self.revoked or self.limits or self.deleted)

    @property
    def needs_pairing(self) -> bool:
        """Whether it has a field of Feature.PAIRED_SITES."""
        has_more = any(one.cut.period for one in self.cuts) or (self.following and self.following.unanswered)
        return bool(self.archive or self.period or self.own or has_more)


class Opening(_Document, frozen=True):
    """Says that the archive, read after getting this ticket from GET /v1/standby, shows no other active site."""

    ticket: _Id


class Site(msgspec.Struct, frozen=True, omit_defaults=True):
    """The part that every node knows, from the policy."""

    role: Role = "active"
    epoch: int = 0  # see `is_passive`
    locks: int = 0  # the number of LOCK_KEYSPACE, which is open in every role
    archive: str = ""  # the id of the archive that it shares with another site, which makes it paired
    period: int = 0  # names its last active period, and rises with every promotion of either site

    def as_role(self, role: Role) -> Site:
        return msgspec.structs.replace(
            self, role=role, epoch=self.epoch + ((role in PASSIVE) != is_passive(self.epoch))
        )


FOUNDED_AS_STANDBY = Site("standby")
"""What a founder with --initial-role standby takes the site for, until the meta group has recorded a role."""


def is_passive(epoch: int) -> bool:
    """A site's epoch counts the changes between a PASSIVE role and another, so the later of two is the higher."""
    return epoch % 2 == 1


def may_become(old: Role, new: Role) -> bool:
    return old == new or any(old in one.before and new == one.after for one in TRANSITIONS.values())


def refusal(role: Role) -> NotActive:
    """An active cluster refuses clients only while it is closed."""
    return NotActive(f"the cluster {CLOSED if role == 'active' else CONDITIONS[role]}, so it serves no clients")

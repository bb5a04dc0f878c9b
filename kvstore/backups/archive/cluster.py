"""What a follower needs from a cluster. kvctl implements it over REST, and the simulator over its own network."""

from collections.abc import AsyncGenerator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from kvstore.backup_format.frames import Frame
from kvstore.backups.archive.cuts import KeyspaceInfo
from kvstore.backups.backup.fetch import PieceRequest
from kvstore.base.policy_document import PolicyDocument


@dataclass(frozen=True, slots=True)
class Survey:
    cluster: str
    keyspaces: tuple[KeyspaceInfo, ...]  # all that the caller may see
    time_offset_ms: int = 0
    role: str = "active"  # see base/site.py, also for the next two
    period: int = 0
    paired: str = ""  # the archive's id
    is_closed: bool = False  # the node that has answered
    can_pair: bool = False  # every member supports that

    @property
    def active_period(self) -> tuple[str, int]:
        return self.cluster, self.period


@dataclass(frozen=True, slots=True)
class SiteView:
    """The meta leader's answer, whereas a Survey may be outdated."""

    role: str
    period: int
    is_closed: bool
    ticket: str  # see server/meta/site_door.py
    next_keyspace: int | None  # a meta leader of 0.6 does not tell
    policy_version: int = 0

    def has_leader_of(self, earlier: SiteView) -> bool:
        """If so, the cluster has not been stopped in between."""
        return self.ticket.partition("-")[0] == earlier.ticket.partition("-")[0]


@dataclass(frozen=True, slots=True)
class Descent:
    ancestors: Sequence[str] = ()  # the clusters that this one was restored from
    began_ms: Mapping[str, int] = field(default_factory=dict)  # see `meta.archives.Origin`
    is_promoted: bool = False  # the latest of those is a promotion
    promoted_ms: int = 0  # of the last promotion
    owes_mark: bool = False  # the latest is a promotion that could not reach the archive


class Cluster(Protocol):
    """Every call ends within a timeout. Compacted means that a snapshot or its history is permanently lost.

    The follower retries after any other KVError.
    """

    async def survey(self) -> Survey: ...

    async def descent(self) -> Descent: ...

    async def site(self) -> SiteView: ...

    async def open(self, ticket: str) -> None:
        """Let a closed site serve."""

    async def pair(self, archive: str, own: tuple[str, ...] | None, *, was: str) -> bool:
        """Returns whether the site is now paired with the archive. No pairing but `was` is replaced."""

    async def knows_archive(self) -> bool:
        """Whether a follower has reported an archive at this location, and nobody has had that forgotten."""

    def time_ms(self) -> int | None:
        """The cluster's Unix time, extrapolated from its last answer. None before the first."""

    async def configuration(self) -> tuple[dict[str, Any], PolicyDocument]:
        """The settings that differ from their defaults, and the credentials and limits."""

    async def take(self, keyspace: str, ttl_ms: int) -> str:
        """Take a cut, and return its snapshot token."""

    async def renew(self, keyspace: str, snapshot: str, ttl_ms: int) -> None:
        """A TTL of 0 releases the snapshot."""

    async def changed(self, keyspace: str, snapshot: str) -> bool:
        """False only if no key, TTL or lease changed between the cut and this call."""

    def read(self, request: PieceRequest) -> AsyncGenerator[Frame]:
        """The frames of one piece, which begins at `request.start` and may end early. May raise BackupDamaged."""

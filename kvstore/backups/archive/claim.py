"""Keeps a history's ClusterManifest, which names the follower that writes to it.

Of one cluster's followers, the one that started last continues. It says so in a manifest, and an earlier one stops on
seeing it. Until then both may write, which is safe: every manifest is created only if absent.

Invariant: the times in a history never go back. When the clock is set far back, a successor takes the history's place.
Invariant: a successor keeps the former owners and the marks of the history that it replaces.
"""

import logging
import random
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from msgspec.structs import asdict

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.archive import cuts
from kvstore.backups.archive.catalog import Archive
from kvstore.backups.archive.cluster import Descent
from kvstore.backups.archive.cuts import CLUSTER, ClusterManifest, Cut
from kvstore.backups.archive.histories import adopted_id, has_files, histories_in
from kvstore.backups.archive.ownership import Refused, Replaced, is_replaced
from kvstore.backups.backup.encryption import KeyMismatch, NotEncrypted
from kvstore.backups.backup.store import Store, StoreError, put
from kvstore.base.ids import family_of

logger = logging.getLogger("kvstore.archive")

EARLIER_MAX = 64
STEP_BACK_MS_MAX = 300_000  # after a smaller step of the clock, the times of cuts stand still until it has caught up
HISTORIES_MAX = 16  # a clock that keeps jumping starts no more
GONE = "the archive is gone: mount its volume again, or see kvctl archive forget"


class Superseded(Exception):
    """A later follower owns the history."""


class Claim:
    """A follower's hold on a history. A guest writes cuts beside the follower, and leaves it the owner.

    Methods block, and raise the store's errors.
    """

    def __init__(
        self, archive: Archive, rng: random.Random, *, guest: bool, closed: ClusterManifest | None = None
    ) -> None:
        self._archive = archive
        self._closed = closed  # the last manifest of the history that this one succeeds
        self._rng = rng
        self._random = rng.randbytes(8).hex()
        self._id: str | None = None  # begins with the time of its first manifest, so later followers have greater ids
        self.guest = guest
        self.manifest: ClusterManifest | None = None  # the newest

    def read(self) -> ClusterManifest | None:
        """The newest manifest before this follower has written one, or None in an empty history."""
        if not has_files(self._archive.store):
            return None
        self.manifest = self._archive.intact_cluster()
        self._archive.id = self.manifest.archive
        return self.manifest

    def append(self, time_ms: int, fields: dict[str, Any]) -> ClusterManifest:
        """Raises AlreadyExists."""
        newest, archive = self.manifest, self._archive
        before = newest or self._closed
        if before is not None:
            earlier = [one for one in before.clusters if one != fields["cluster"]]
            fields = {**fields, "earlier": tuple(earlier[-EARLIER_MAX:])}
        if newest is not None and newest.successor:  # a rival has just closed it
            fields = {**fields, "successor": newest.successor}
        fields = {"replaced": before.replaced if before else {}, **fields}
        stays = self.guest and newest is not None and newest.cluster == fields["cluster"]
        own_id = self._id or f"{time_ms:015}-{self._random}"
        manifest = cuts.sealed(
            ClusterManifest(
                archive=newest.archive if newest else self._rng.randbytes(16).hex(),
                time_ms=time_ms,
                number=self._next_number(),
                previous=newest.checksum if newest else "",
                follower=newest.follower if newest and stays else own_id,
                **fields,
            )
        )
        put(archive.store, cuts.cut_name(CLUSTER, manifest.number), cuts.encode(manifest))
        archive.id, self.manifest, self._id = manifest.archive, manifest, own_id
        return manifest

    def close(self, location: Store, cluster: str) -> ClusterManifest | None:
        """Name a successor, unless the location has too many histories. Raises AlreadyExists."""
        newest, taken = self.manifest, histories_in(location)
        assert newest is not None
        if len(taken) >= HISTORIES_MAX:
            return None
        return self._amend(max(self._archive.latest_ms(), newest.time_ms + 1), successor=adopted_id(cluster, taken))

    def release(self, heads: Iterable[Cut]) -> ClusterManifest:
        """Record that these cuts hold every write of the owner, which takes no more. Raises AlreadyExists."""
        released = {head.keyspace.series: (head.number, head.checksum) for head in heads}
        return self._amend(self._archive.latest_ms() + 1, released=released)

    def take_over(self, cluster: str, now_ms: int, *, after_ms: int = 0) -> int:
        """Mark a promotion. Returns its time, which follows `after_ms` and earlier marks. Raises AlreadyExists."""
        assert self.manifest is not None
        time_ms = max(now_ms, self._archive.latest_ms() + 1)
        marked_ms = max([time_ms, after_ms + 1, *(at_ms + 1 for at_ms in self.manifest.replaced.values())])
        marked = {**self.manifest.replaced, self.manifest.cluster: marked_ms}
        others = [(one, at_ms) for one, at_ms in marked.items() if family_of(one) != family_of(cluster)]
        self._amend(time_ms, cluster=cluster, replaced=dict(others[-EARLIER_MAX:]), released={})
        return marked_ms

    def _amend(self, time_ms: int, **changes: Any) -> ClusterManifest:
        assert self.manifest is not None
        own = ("checksum", "archive", "time_ms", "number", "previous", "follower", "unseen_from_ms")
        fields = {name: value for name, value in asdict(self.manifest).items() if name not in own}
        return self.append(time_ms, fields | {"format": cuts.SHARED_FORMAT, **changes})

    def _next_number(self) -> int:
        """Skips damaged manifests only. An intact one is a rival's, which the next write must collide with."""
        number = self.manifest.number + 1 if self.manifest else 1
        numbers = range(number, self._archive.series(CLUSTER).last + 1)
        for number in numbers:
            with suppress(BackupDamaged, NotEncrypted):
                return self._archive.cluster_manifest(number).number
        return max(numbers.start, numbers.stop)

    def require(self) -> ClusterManifest:
        """The newest manifest, which is written again if it was lost. Raises Superseded or Refused."""
        own, store = self.manifest, self._archive.store
        assert own is not None
        newest = self._archive.newest_cluster()
        if newest is None and not self._archive.heads():  # pieces alone may have gone to a mount point
            raise StoreError(GONE)
        if newest is None or (newest.archive == own.archive and newest.number < own.number):
            name, newest = cuts.cut_name(CLUSTER, own.number), own
            logger.error("%s is missing or damaged, and is written again", name)
            store.delete(name)
            put(store, name, cuts.encode(own))
        if newest.archive != own.archive:
            raise Refused("another archive has replaced the one that this follower wrote to")
        if newest.cluster != own.cluster and is_replaced(newest, own.cluster, Descent()):
            raise Replaced(newest)
        is_displaced = (newest.cluster != own.cluster) if self.guest else self._is_later(newest.follower)
        if is_displaced:
            raise Superseded("another follower has taken over the archive")
        self.manifest = newest
        return newest

    def require_if_changed(self) -> None:
        """Like `require`, for one listing unless another process has added a manifest."""
        assert self.manifest is not None
        if self._archive.store.list(f"cuts/{CLUSTER}/", cuts.cut_name(CLUSTER, self.manifest.number + 1)):
            self.require()

    def _is_later(self, follower: str) -> bool:
        """Release 0.4's ids have no time.

        Invariant: only a later follower displaces one. If manifests are lost, a guest names an earlier owner, or none.
        """
        return follower > (self._id or "") if "-" in follower else bool(follower)

    @property
    def needs_renewal(self) -> bool:
        """Whether the newest manifest fails to name this follower, which must then append one."""
        return not self.guest and (self.manifest is None or self.manifest.follower != self._id)

    def require_present(self) -> None:
        """Cheaper than `require`. While a volume is unmounted, its mount point takes writes that are then lost."""
        own = self.manifest
        assert own is not None
        with suppress(FileNotFoundError, BackupDamaged, KeyMismatch):
            first = next(iter(self._archive.store.read(cuts.cut_name(CLUSTER, own.number))), b"")
            if own.checksum.encode() in first:
                return
        self.require()

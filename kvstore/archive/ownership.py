"""Decides which history of a location a cluster may write to, and keeps that history's ClusterManifest.

A history belongs to one cluster and to its descendants by recovery or restore. Among their followers, the one that
started last owns it. It says so in a ClusterManifest, and an earlier one stops on seeing it. Until then both may write,
which is safe: every manifest is created only if absent.

Invariant: nothing is written for a cluster that is not related to the history.
Invariant: a descendant does not displace a cluster that is still being archived. It may be a copy for testing.
Invariant: a former owner is never refused. A copy may have taken over while its follower was stopped.
Invariant: only a follower moves a history to another cluster. A single cut, as from a copy's cron job, never does.
Invariant: the times in a history never go back. When the clock is set far back, a successor takes the history's place.
"""

from __future__ import annotations

import asyncio
import logging
import random
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec.structs import asdict

from kvstore.archive import cuts
from kvstore.archive.catalog import Archive, NoArchive
from kvstore.archive.cluster import Cluster, Survey
from kvstore.archive.cuts import CLUSTER, ClusterManifest
from kvstore.archive.histories import FIRST, adopted_id, has_files, histories_in, history_at
from kvstore.backup.encryption import KeyMismatch, NotEncrypted
from kvstore.backup.fetch import Blocking
from kvstore.backup.frames import BackupDamaged
from kvstore.backup.store import Store, StoreError, put
from kvstore.base.ids import family_of

logger = logging.getLogger(__name__)

SILENCE_MS_MAX = 120_000  # without a write for this long, or for its usual lag, a follower is taken to have stopped
EARLIER_MAX = 64
STEP_BACK_MS_MAX = 300_000  # after a smaller step of the clock, the times of cuts stand still until it has caught up
HISTORIES_MAX = 16  # a clock that keeps jumping starts no more
GONE = "the archive is gone: mount its volume again, or restart the follower to begin a new archive"


class Superseded(Exception):
    """A later follower owns the history."""


class Refused(Exception):
    """This follower must not write to the location."""


class NotAnArchive(Refused):
    """The location holds other files."""


class ForeignArchive(Refused):
    """The archive belongs to another cluster."""


class NotContinued(ForeignArchive):
    """A cut on request met the archive of a related cluster."""


async def choose_history(
    cluster: Cluster, survey: Survey, store: Store, blocking: Blocking, *, now_ms: int, adopt: bool, guest: bool
) -> Store:
    """The history to continue, an empty one, or a closed one whose successor is empty. Raises Refused."""
    histories, unreadable = await blocking(partial(_newest_manifests, store))
    if not histories:
        if unreadable:
            raise next(iter(unreadable.values()))
        if others := await blocking(store.list):
            if await blocking(partial(has_files, store)):  # another follower has just begun
                return await choose_history(cluster, survey, store, blocking, now_ms=now_ms, adopt=adopt, guest=guest)
            raise NotAnArchive(f"the location is not empty, and holds no archive: it has {others[0]!r}")
        return store
    current = [(newest, archive) for newest, archive in histories.values() if newest.successor not in histories]
    for newest, archive in current:
        if newest.cluster == survey.cluster:
            return archive.store
    adopted = adopted_id(survey.cluster, histories)
    for history in (FIRST, adopted):  # these may be this cluster's own
        if history in unreadable:
            raise unreadable[history]
    ancestors = await cluster.ancestors()
    problem = f"it belongs to cluster {next(iter(histories.values()))[0].cluster}, and this is cluster {survey.cluster}"
    for newest, archive in current:
        if is_related(newest, survey.cluster, ancestors):
            if guest:
                raise NotContinued(f"it belongs to cluster {newest.cluster}, and this is cluster {survey.cluster}")
            if not await is_followed(archive, newest, blocking, now_ms):
                return archive.store
            problem = f"cluster {newest.cluster} is still being archived there, and this is cluster {survey.cluster}"
            if survey.cluster in newest.earlier:  # both are running, and only the operator knows which one matters
                problem, adopt = f"cluster {newest.cluster} has taken over from cluster {survey.cluster}", True
                break
    if not adopt:
        raise ForeignArchive(problem)
    logger.warning("%s, which starts the separate history %s", problem, adopted)
    return history_at(store, adopted)


def is_related(newest: ClusterManifest, cluster: str, ancestors: list[str]) -> bool:
    return not set(map(family_of, newest.clusters)).isdisjoint(map(family_of, [cluster, *ancestors]))


def _newest_manifests(store: Store) -> tuple[dict[str, tuple[ClusterManifest, Archive]], dict[str, Exception]]:
    """By history, open and late ones first; and why the others have none. One history never stops another."""
    found: dict[str, tuple[ClusterManifest, Archive]] = {}
    unreadable: dict[str, Exception] = {}
    for history, files in histories_in(store).items():
        try:
            found[history] = (archive := Archive(files)).intact_cluster(), archive
        except NoArchive:
            unreadable[history] = NotAnArchive("the location is not empty, and holds no manifest of an archive")
        except (BackupDamaged, KeyMismatch) as error:
            unreadable[history] = error
    return dict(sorted(found.items(), key=lambda item: (bool(item[1][0].successor), -item[1][0].time_ms))), unreadable


async def is_followed(archive: Archive, newest: ClusterManifest, blocking: Blocking, now_ms: int) -> bool:
    """Whether a follower is writing to the history. If the last write is recent, this waits for another."""
    archive.id = newest.archive
    before_ms = await blocking(archive.latest_ms)
    silence_ms = min(SILENCE_MS_MAX, newest.usual_lag_ms)
    if (wait_ms := min(silence_ms, before_ms + silence_ms - now_ms)) <= 0:
        return False
    logger.info("waiting %.0f s to see whether cluster %s is still being archived", wait_ms / 1_000, newest.cluster)
    await asyncio.sleep(wait_ms / 1_000)
    return await blocking(archive.latest_ms) > before_ms


class Claim:
    """A follower's hold on a history. A guest writes cuts beside the follower, and leaves it the owner.

    Methods block, and raise the store's errors.
    """

    def __init__(self, archive: Archive, rng: random.Random, *, guest: bool) -> None:
        self._archive = archive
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
        if newest is not None and fields["format"] >= cuts.LINEAGE_FORMAT:
            earlier = [one for one in newest.clusters if one != fields["cluster"]]
            fields = {**fields, "earlier": tuple(earlier[-EARLIER_MAX:])}
        if newest is not None and newest.successor:  # a rival has just closed it
            fields = {**fields, "format": max(newest.format, fields["format"]), "successor": newest.successor}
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
        own = ("checksum", "archive", "time_ms", "number", "previous", "follower", "unseen_from_ms")
        fields = {name: value for name, value in asdict(newest).items() if name not in own}
        fields |= {"format": max(newest.format, cuts.LINEAGE_FORMAT), "successor": adopted_id(cluster, taken)}
        return self.append(max(self._archive.latest_ms(), newest.time_ms + 1), fields)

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
        is_displaced = (newest.cluster != own.cluster) if self.guest else self._is_later(newest.follower)
        if is_displaced:
            raise Superseded("another follower has taken over the archive")
        self.manifest = newest
        return newest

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

"""Looks at the histories of a location: which one a cluster may write to, and whether others are being written."""

import asyncio
import logging
from dataclasses import replace
from functools import partial

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.archive import cuts
from kvstore.backups.archive.catalog import Archive, NoArchive
from kvstore.backups.archive.cluster import Cluster
from kvstore.backups.archive.cuts import HISTORIES, ClusterManifest
from kvstore.backups.archive.histories import FIRST, adopted_id, has_files, histories_in, history_at
from kvstore.backups.archive.ownership import Choice, Claimant, History, NotAnArchive, choose, is_related, own_history
from kvstore.backups.backup.encryption import KeyMismatch
from kvstore.backups.backup.fetch import Blocking
from kvstore.backups.backup.store import Store

logger = logging.getLogger("kvstore.archive")

SILENCE_MS_MAX = 120_000  # without a write for this long, or for its usual lag, a follower is taken to have stopped


async def choose_history(
    cluster: Cluster, cluster_id: str, store: Store, blocking: Blocking, *, adopt: bool, guest: bool
) -> Choice:
    """The history to continue, an empty one, or a closed one whose successor is empty. Raises Refused."""
    histories, unreadable = await blocking(partial(read_histories, store))
    if not histories:
        if unreadable:
            raise next(iter(unreadable.values()))
        if others := await blocking(store.list):
            if await blocking(partial(has_files, store)):  # another follower has just begun
                return await choose_history(cluster, cluster_id, store, blocking, adopt=adopt, guest=guest)
            raise NotAnArchive(f"the location is not empty, and holds no archive: it has {others[0]!r}")
        return Choice(FIRST)
    if (own := own_history(histories, cluster_id)) is not None:  # this needs no meta leader
        return _with_archives(Choice(own), histories)
    for name in (FIRST, adopted_id(cluster_id, histories)):  # these may be this cluster's own
        if name in unreadable:
            raise unreadable[name]
    claimant = Claimant(cluster_id, await cluster.descent(), adopt, guest)
    for name, history in histories.items():
        if is_related(history.newest, cluster_id, claimant.descent.ancestors):
            archive = Archive(history_at(store, name))
            archive.id = history.newest.archive
            histories[name] = replace(history, written_ms=await blocking(archive.latest_ms))
    if (choice := choose(histories, claimant)).problem:
        logger.warning("%s, which starts the separate history %s", choice.problem, choice.history)
        return choice
    return _with_archives(choice, histories)


def _with_archives(choice: Choice, histories: dict[str, History]) -> Choice:
    found = [one.newest for name, one in histories.items() if name == choice.history or one.newest.successor]
    return choice._replace(archives=frozenset(one.archive for one in found))


def read_histories(store: Store) -> tuple[dict[str, History], dict[str, Exception]]:
    """Open and late ones first; and why the others have no manifest. One history never stops another."""
    found: dict[str, History] = {}
    unreadable: dict[str, Exception] = {}
    for name, files in histories_in(store).items():
        try:
            found[name] = History(Archive(files).intact_cluster())
        except NoArchive:
            unreadable[name] = NotAnArchive("the location is not empty, and holds no manifest of an archive")
        except (BackupDamaged, KeyMismatch) as error:
            unreadable[name] = error
    order = sorted(found, key=lambda name: (bool(found[name].newest.successor), -found[name].newest.time_ms))
    return {name: found[name] for name in order}, unreadable


async def is_followed(archive: Archive, newest: ClusterManifest, blocking: Blocking) -> bool:
    """Whether a follower is writing to the history. This waits for a write, and says nothing of its cluster."""
    archive.id = newest.archive
    before_ms, wait_ms = await blocking(archive.latest_ms), min(SILENCE_MS_MAX, newest.usual_lag_ms)
    logger.info("waiting %.0f s to see whether cluster %s is still being archived", wait_ms / 1_000, newest.cluster)
    await asyncio.sleep(wait_ms / 1_000)
    return await blocking(archive.latest_ms) > before_ms


class Neighbours:
    """Notices that another history is being written, by the name of its idle record. So it compares no clocks."""

    def __init__(self, store: Store, own: str) -> None:
        self._store = store
        self._own = own
        self._now = asyncio.get_running_loop().time
        self._records: dict[str, str] | None = None  # by history, at the last look
        self._changed: tuple[str, float] | None = None  # the last that was written, and when that was seen

    async def look(self, blocking: Blocking) -> None:
        records = await blocking(self._newest_records)
        for name, record in records.items():
            if self._records is not None and record != self._records.get(name, ""):
                self._changed = name, self._now()
        self._records = records

    def _newest_records(self) -> dict[str, str]:
        others = {FIRST, *self._store.folders(HISTORIES)} - {self._own}
        listed = {name: history_at(self._store, name).list("idle/") for name in sorted(others)}
        return {name: max(filter(cuts.IDLE.fullmatch, files), default="") for name, files in listed.items()}

    @property
    def written(self) -> str:
        """The id of such a history, or ""."""
        name, seen_at = self._changed or ("", 0.0)
        return name if self._now() - seen_at < SILENCE_MS_MAX / 1_000 else ""

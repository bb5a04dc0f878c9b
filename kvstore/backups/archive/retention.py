"""Makes new bases from stored chains, and deletes what retention no longer needs. Every function blocks.

These may run in several processes at once, beside a follower, and be killed at any point.

Invariant: a series' floor is raised before anything below it is deleted, and only to a base whose files are all there.
Invariant: a piece above the floor is deleted only if the manifest with its number exists and does not name it.
Invariant: a cluster's cuts last for its own retention, also after another has taken the archive over.
Invariant: a clock that jumps forward expires nothing, because the retention does not count the pause that it leaves.
"""

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backup_format.scratch import ScratchFailed
from kvstore.backups.archive import cuts, merge
from kvstore.backups.archive.catalog import Archive, Series
from kvstore.backups.archive.cuts import CLUSTER, Cut, Pause
from kvstore.backups.backup.encryption import KeyMismatch
from kvstore.backups.backup.store import AlreadyExists, Store, StoreError, put

DELETED = "the keyspace was deleted"
LISTED_CUTS = 1_000  # the names of this many cuts' pieces are in memory at once
PAUSE_MS_MIN = 300_000


@dataclass(slots=True)
class Attempt:
    """Names the pieces of one try at a manifest."""

    series: str
    number: int
    id: str
    names: list[str] = field(default_factory=list)

    def new_name(self) -> str:
        self.names.append(cuts.piece_name(self.series, self.number, self.id, len(self.names)))
        return self.names[-1]

    def discard(self, store: Store) -> None:
        """Only if it is certain that no manifest names them."""
        for name in self.names:
            store.delete(name)


@dataclass(slots=True)
class Pruned:
    dry_run: bool = False  # if so, the counts say what would be deleted
    cuts: int = 0
    files: int = 0  # all that were deleted
    orphans: int = 0  # pieces of failed attempts, and unfinished uploads
    problems: list[str] = field(default_factory=list)  # damage that kept a series from being pruned
    kept_from: dict[str, int] = field(default_factory=dict)  # by name: the oldest cut left of a pruned keyspace

    def delete(self, store: Store, name: str) -> None:
        if not self.dry_run:
            store.delete(name)
        self.files += 1


class Rest(NamedTuple):
    """A series that needs no pruning before the cutoff reaches `until_ms`, unless it gets a cut or a merged base."""

    open_at: int  # its last number, or 0 if it has ended
    until_ms: float
    oldest_ms: int


def rebase(archive: Archive, series_id: str, attempt_id: str) -> Cut | None:
    """Merge the newest chain into a base. Returns None if it has no increments, or another process was first."""
    series, store = archive.series(series_id), archive.store
    newest = next(archive.bases(series)).number
    # An interrupted merge is repeated at the same cut, because only a manifest there makes its pieces orphans.
    later = _pieces(store, series_id, range(newest + 1, series.last + 1))
    interrupted = [number for (number, merged), _ in later if merged]
    chain = archive.chain(series, min(interrupted, default=series.last))
    if len(chain) == 1:
        return None
    cut = chain[-1]
    attempt = Attempt(series_id, cut.number, cuts.MERGED + attempt_id)
    try:
        pieces = tuple(merge.write_base(archive, chain, attempt.new_name))
    except StoreError, BackupDamaged, KeyMismatch, ScratchFailed:
        with suppress(StoreError):
            attempt.discard(store)
        raise
    base = cuts.sealed(replace(cut, kind="base", base=cut.number, previous=cut.checksum, pieces=pieces))
    assert not cuts.problem_of(base), cuts.problem_of(base)
    try:
        put(store, cuts.base_name(series_id, cut.number), cuts.encode(base))
    except AlreadyExists:
        attempt.discard(store)
        return None
    return base


def main_pause(one: Pause, other: Pause, retain_ms: int) -> Pause:
    """The longer one, unless the retention has passed it. A sum would never prune an archive that is cut only daily."""
    earlier, later = sorted((one, other))
    has_passed = earlier[1] <= later[1] - retain_ms
    return later if has_passed or later[1] - later[0] >= earlier[1] - earlier[0] else earlier


def cutoff(now_ms: int, retain_ms: int, pause: Pause) -> int:
    """The earliest time that must stay restorable."""
    start_ms, end_ms = pause
    return now_ms - retain_ms - (end_ms - start_ms if now_ms - retain_ms < end_ms else 0)


def retentions(archive: Archive, owner: str) -> dict[str, int]:
    """The last retention, in ms, of each other cluster that has cuts in the archive."""
    wanted, found = {head.keyspace.cluster for head in archive.heads()} - {owner}, {}
    for number in reversed(archive.series(CLUSTER).numbers):
        if not wanted:
            break
        with suppress(BackupDamaged, KeyMismatch):  # an earlier manifest of the cluster then stands for it
            manifest = archive.cluster_manifest(number)
            if manifest.cluster in wanted:
                wanted.remove(manifest.cluster)
                found[manifest.cluster] = manifest.retain_ms
    return found


def prune(
    archive: Archive,
    cutoff_ms: int,
    others: Mapping[str, int] | None = None,
    *,
    dry_run: bool = False,
    swept: dict[str, int] | None = None,
    resting: dict[str, Rest] | None = None,
) -> Pruned:
    """Delete the chains that no time from `cutoff_ms` on needs, and orphaned pieces. Raises NoArchive.

    `others` has the cutoffs of former owners, by cluster. Their cuts stay until both have passed.
    A caller that keeps `swept` spares later calls the search for orphans among the cuts that this one has searched.
    One that keeps `resting`, and removes the series that change, spares them every request for an idle series.
    """
    pruned, swept = Pruned(dry_run=dry_run), {} if swept is None else swept
    oldest_ms = min(cutoff_ms, archive.cluster_at().time_ms)
    for series_id in archive.series_ids(unfinished=True):
        if resting and (rest := resting.pop(series_id, None)) and cutoff_ms < rest.until_ms:
            oldest_ms, resting[series_id] = min(oldest_ms, rest.oldest_ms), rest
            continue
        try:
            series = archive.series(series_id)
            floor = _floor_for(archive, series, cutoff_ms, others or {})
            _raise_floor(archive, series, floor, pruned)
            _remove_orphans(archive, series, range(max(floor, swept.get(series_id, 0)), series.last + 1), pruned)
            is_idle, swept[series_id] = swept.get(series_id) == series.last, series.last
            if floor <= series.last and (oldest := archive.first_intact(series_id, range(floor, series.last + 1))[0]):
                oldest_ms = min(oldest_ms, oldest.time_ms)
                if floor > series.floor:
                    pruned.kept_from[oldest.keyspace.name] = oldest.time_ms
                elif is_idle and resting is not None:
                    resting[series_id] = _rest_of(archive, series, oldest)
        except BackupDamaged as error:
            pruned.problems.append(str(error))
    if not pruned.problems:
        with suppress(BackupDamaged, KeyMismatch):  # the manifest in force then is lost; a later call passes it
            _raise_floor(archive, archive.series(CLUSTER), archive.cluster_at(oldest_ms).number, pruned)
    pruned.orphans += 0 if dry_run else archive.store.clean()
    return pruned


def _rest_of(archive: Archive, series: Series, oldest: Cut) -> Rest:
    last = archive.cut(series.id, series.last)
    times = [base.time_ms for base in archive.bases(series) if base.number > series.floor]
    if last.kind == "end":
        return Rest(0, min([last.time_ms, *times]), oldest.time_ms)
    return Rest(last.number, min(times, default=math.inf), oldest.time_ms)


def _floor_for(archive: Archive, series: Series, cutoff_ms: int, others: Mapping[str, int]) -> int:
    if not series.numbers:
        return series.floor
    last = archive.cut(series.id, series.last)
    kept_from_ms = min(cutoff_ms, others.get(last.keyspace.cluster, cutoff_ms))
    if last.kind == "end" and last.time_ms <= kept_from_ms and _is_obsolete(archive, last, cutoff_ms):
        return series.last + 1
    for base in archive.bases(series):
        if base.time_ms <= kept_from_ms:
            stored = set(archive.store.list(f"pieces/{series.id}/{base.number:012}-"))
            if missing := [piece.file for piece in base.pieces if piece.file not in stored]:
                raise BackupDamaged(f"{missing[0]} is missing")
            return base.number
    return series.floor


def _is_obsolete(archive: Archive, end: Cut, cutoff_ms: int) -> bool:
    """The last chain of a lost cluster may be the only copy, so it stays until a descendant has its keyspace."""
    if end.reason == DELETED:
        return True
    return end.keyspace.cluster in archive.cluster_at().clusters and any(
        span.keyspace.name == end.keyspace.name
        and span.keyspace.series != end.keyspace.series
        and span.from_ms <= cutoff_ms
        and span.to_ms >= end.time_ms
        for span in archive.spans()
    )


def _raise_floor(archive: Archive, series: Series, floor: int, pruned: Pruned) -> None:
    """Also finishes an interrupted prune."""
    store = archive.store
    if floor > series.floor:
        if not pruned.dry_run:
            put(store, cuts.floor_name(series.id, floor), b"")
        pruned.cuts += 0 if series.id == CLUSTER else floor - series.floor
    if floor == 1:
        return
    for folder in ("cuts", "bases", "pieces", "wanted", "pruned"):
        for name in store.list(f"{folder}/{series.id}/", end=f"{folder}/{series.id}/{floor:012}"):
            match = cuts.NUMBERED.fullmatch(name) or cuts.PIECE.fullmatch(name)
            if match and int(match["number"]) < floor:
                pruned.delete(store, name)


def _remove_orphans(archive: Archive, series: Series, numbers: range, pruned: Pruned) -> None:
    for (number, merged), names in _pieces(archive.store, series.id, numbers):
        if merged and number not in series.merged:
            continue
        # The files of a single attempt without a failed upload are the manifest's, which then need not be read.
        # The exception is a manifest without pieces, such as an end; its orphans stay until it is pruned.
        attempt = names[0].rpartition("-")[0]
        if set(names) == {f"{attempt}-{index}.kvb" for index in range(len(names))}:
            continue
        named = {piece.file for piece in archive.cut(series.id, number, merged=merged).pieces}
        for name in names:
            if name not in named:
                pruned.delete(archive.store, name)
                pruned.orphans += 1


def _pieces(store: Store, series: str, numbers: range) -> Iterator[tuple[tuple[int, bool], list[str]]]:
    """The stored pieces by number, and by whether they are of a merged base."""
    for start in range(0, len(numbers), LISTED_CUTS):
        found = defaultdict(list)
        for name in store.list(*cuts.piece_range(series, numbers[start : start + LISTED_CUTS])):
            if match := cuts.PIECE.fullmatch(name):
                found[int(match["number"]), match["attempt"].startswith(cuts.MERGED)].append(name)
        yield from found.items()

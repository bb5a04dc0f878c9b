"""Verifies an archive by reading all of it. A follower may write and prune meanwhile.

Invariant: if no problem is reported, every manifest is intact and linked to the one before, every cut has a base, each
           increment starts at the revisions where its keys left off, and every piece matches its manifest.

Pieces that no manifest lists are counted, not reported: a follower is writing them, or was killed while it did. The
loss of a series' newest manifest is thus noticed only once an IdleRecord names it.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import islice

from kvstore.backup_format.cover import Range, gaps, overlap
from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.archive import cuts
from kvstore.backups.archive.catalog import Archive, Series, check_link
from kvstore.backups.archive.cuts import CLUSTER, ClusterManifest, Cut, IdleRecord
from kvstore.backups.backup.encryption import KeyMismatch, WrongKey
from kvstore.backups.backup.piece_files import Advance, fetch_ahead, no_progress
from kvstore.backups.backup.store import Store

PROBLEMS_MAX = 1_000
VOTES = 5  # cuts that help to decide which files are the foreign ones

Revisions = list[tuple[Range, int]]
"""Of a whole keyspace, in key order."""


@dataclass(slots=True)
class Report:
    problems: list[str] = field(default_factory=list)
    series: int = 0  # of keyspaces; one name may have several
    names: set[str] = field(default_factory=set)
    cuts: int = 0
    pieces: int = 0
    records: int = 0
    file_bytes: int = 0
    unlisted: int = 0  # pieces
    wrong_key: list[str] = field(default_factory=list)  # the problems that another key would solve
    damage: list[str] = field(default_factory=list)  # the others
    ignores_strays: bool = False  # files that are not part of an archive are no problem


def verify(archive: Archive, *, advance: Advance = no_progress, parallel: int = 1) -> Report:
    """Raises NoArchive, StoreError, and KeyMismatch if the keys open none of the cluster's manifests."""
    return Verification(archive.store, parallel).run(advance)


class _TooMany(Exception):
    """PROBLEMS_MAX problems were found."""


class Verification:
    """Lists the store when it is created, and checks at least those files. `files_done` counts up to `files`."""

    def __init__(self, store: Store, parallel: int = 1, report: Report | None = None, label: str = "") -> None:
        self._archive = Archive(store)
        self._label = label  # begins each problem
        self._parallel = parallel
        self._advance: Advance = no_progress
        self._report = report or Report()
        self._unseen: dict[str, None] = dict.fromkeys(one for one in store.list() if not one.startswith(cuts.HISTORIES))
        self._last: dict[str, int] = {}  # by series: the highest number that another file refers to
        self.files = len(self._unseen)

    @property
    def files_done(self) -> int:
        return self.files - len(self._unseen)

    def run(self, advance: Advance = no_progress) -> Report:
        self._advance = advance
        try:
            if self._check_cluster():
                self._check_names()
                for series in sorted(self._last):
                    self._check_series(self._archive.series(series))
                self._report.unlisted += sum(cuts.PIECE.fullmatch(name) is not None for name in self._unseen)
        except _TooMany:
            self._report.problems.append(f"stopped after {PROBLEMS_MAX:,} problems")
        return self._report

    def _complain(self, problem: str, *, wrong_key: bool = False) -> None:
        if (problem := self._label + problem) not in self._report.problems:
            self._report.problems.append(problem)
            (self._report.wrong_key if wrong_key else self._report.damage).append(problem)
        if len(self._report.problems) >= PROBLEMS_MAX:
            raise _TooMany

    @contextmanager
    def _checking(self, name: str, series: str = "", number: int = 0) -> Iterator[None]:
        """Record an error as a problem, unless the file has been pruned since it was listed."""
        self._unseen.pop(name, None)
        self._advance(0, 0)
        try:
            yield
        except (BackupDamaged, KeyMismatch) as error:
            if not series or number >= self._archive.floor(series):
                self._complain(str(error), wrong_key=isinstance(error, WrongKey))

    def _check_cluster(self) -> bool:
        """Returns whether the archive's id is known. If the manifests disagree, most of them decide."""
        archive, numbers = self._archive, self._archive.series(CLUSTER).numbers
        ids: dict[int, str] = {}
        mismatch: KeyMismatch | None = None
        earlier: ClusterManifest | None = None
        if not numbers:
            with self._checking(""):
                archive.cluster_at()  # says what is missing
        for number in numbers:
            name, manifest = cuts.cut_name(CLUSTER, number), None
            with self._checking(name, CLUSTER, number):
                try:
                    manifest = archive.cluster_manifest(number)
                except KeyMismatch as error:
                    mismatch = error
                    raise
                ids[number] = manifest.archive
                if earlier is not None and manifest.previous != earlier.checksum:
                    raise BackupDamaged(f"{name} does not follow the manifest before it")
            earlier = manifest
        if not ids:
            if mismatch is not None:
                raise mismatch
            return False
        archive.id = Counter([*ids.values(), *self._ids_of_cuts()]).most_common(1)[0][0]
        for number in ids:
            if ids[number] != archive.id:
                self._complain(f"{cuts.cut_name(CLUSTER, number)} belongs to another archive")
        return True

    def _ids_of_cuts(self) -> Iterator[str]:
        """The archive that each of a few keyspace manifests names."""
        names = (name for name in self._unseen if name.startswith("cuts/") and not name.startswith(f"cuts/{CLUSTER}/"))
        for name in islice(names, VOTES):
            with suppress(BackupDamaged, KeyMismatch):  # reported when its series is checked
                yield cuts.decode(self._contents(name, cuts.DOCUMENT_BYTES_MAX) or b"", Cut, name).archive

    def _check_names(self) -> None:
        """Find foreign files, check those that belong to no cut, and note how far each series must reach."""
        for name in list(self._unseen):
            if piece := cuts.PIECE.fullmatch(name):  # its own manifest may be still to come
                self._refers_to(piece["series"], int(piece["number"]) - 1)
            elif cuts.IDLE.fullmatch(name):
                with self._checking(name):
                    self._check_idle(name)
            elif (found := cuts.NUMBERED.fullmatch(name)) and cuts.is_own(name):
                self._refers_to(found["series"], 0)
                if name == cuts.floor_name(found["series"], int(found["number"])):
                    with self._checking(name):
                        if self._contents(name, 0):
                            raise BackupDamaged(f"{name} is not empty")
            elif not (self._report.ignores_strays or cuts.GREETING.fullmatch(name)):
                self._complain(f"{name!r} is not part of an archive")
        if (reached := self._last.pop(CLUSTER, 0)) > self._archive.series(CLUSTER).last:
            self._complain(f"{cuts.cut_name(CLUSTER, reached)} is missing")

    def _refers_to(self, series: str, number: int) -> None:
        self._last[series] = max(number, self._last.get(series, 0))

    def _contents(self, name: str, bytes_max: int) -> bytes | None:
        """Ends soon after `bytes_max`. None if the file has been replaced by a newer one."""
        data = bytearray()
        try:
            for block in self._archive.store.read(name):
                data += block
                if len(data) > bytes_max:
                    break
        except FileNotFoundError:
            return None
        return bytes(data)

    def _check_idle(self, name: str) -> None:
        if (data := self._contents(name, cuts.DOCUMENT_BYTES_MAX)) is None:
            return
        record = cuts.decode(data, IdleRecord, name)
        if record.archive != self._archive.id or name != cuts.idle_name(record):
            raise BackupDamaged(f"{name} belongs to another archive, or was renamed")
        for series, (number, _) in record.unchanged.items():
            if not cuts.NUMBERED.fullmatch(cuts.cut_name(series, number)):
                raise BackupDamaged(f"{name} names the invalid series {series!r}")
            self._refers_to(series, number)

    def _check_series(self, series: Series) -> None:
        self._report.series += bool(series.numbers)
        earlier: Cut | None = None
        revisions: Revisions | None = None  # unknown after a problem, so that it is reported only once
        for number in range(series.floor, max(series.last, self._last[series.id]) + 1):
            name, cut, known = cuts.cut_name(series.id, number), None, revisions
            revisions = None
            with self._checking(name, series.id, number):
                cut = self._archive.cut(series.id, number)
                self._report.cuts += cut.kind != "end"
                self._report.names.add(cut.keyspace.name)
                if earlier is not None:
                    check_link(earlier, cut)
                if number == series.floor and cut.kind == "increment" and number not in series.merged:
                    raise BackupDamaged(f"{cuts.base_name(series.id, number)} is missing")
                revisions = _revisions_at(cut, known)
            earlier = cut
            if cut is None:
                continue
            self._check_pieces(cut)
            if number in series.merged:
                with self._checking(cuts.base_name(series.id, number), series.id, number):
                    base = self._archive.merged_base(cut)
                    self._check_pieces(base)
                    revisions = _revisions_at(base, None)

    def _check_pieces(self, cut: Cut) -> None:
        report = self._report
        with closing(fetch_ahead(self._archive.store, cut.pieces, self._parallel if cut.pieces[1:] else 1)) as files:
            for file in files:
                with self._checking(file.piece.file, cut.keyspace.series, cut.number):
                    file.check(self._advance)
                    report.pieces += 1
                    report.records += file.piece.records
                    report.file_bytes += file.piece.file_bytes


def _revisions_at(cut: Cut, before: Revisions | None) -> Revisions | None:
    """Raises BackupDamaged if a piece is of the wrong kind, or skips changes."""
    for piece in cut.pieces:
        if (piece.header.since is not None) != (cut.kind == "increment"):
            raise BackupDamaged(f"{piece.file} is not a piece of this kind of cut ({cut.kind})")
    after = [(piece.range, piece.header.revision) for piece in cut.pieces]
    if cut.kind == "base":
        return after
    if before is None or cut.kind == "end":
        return None
    for whole, revision in before:
        covered = []
        for index in range(bisect_right(cut.pieces, whole[0], key=lambda one: one.header.end), len(cut.pieces)):
            piece = cut.pieces[index]
            if (shared := overlap(piece.range, whole)) is None:
                break
            if piece.header.since != revision:
                raise BackupDamaged(
                    f"{piece.file} starts at revision {piece.header.since}, but the cut before it is at {revision}"
                )
            covered.append(shared)
        after += [(omitted, revision) for omitted in gaps(whole, covered)]
    return sorted(after)

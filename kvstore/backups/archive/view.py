"""An archive as it was when it was first listed, for a command that resolves many keyspaces.

Invariant: a damaged series hides no other, but `damage_at` lists it, and the caller decides whether it matters.
"""

from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import cached_property

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.archive.audit import Audit, Loss, OnRead
from kvstore.backups.archive.catalog import SKIPPED_MAX, Archive, Chain, Gap, NotRestorable, Series, Span
from kvstore.backups.archive.cuts import (
    CLUSTER,
    LINEAGE_FORMAT,
    NUMBER_MAX,
    PIECE,
    ClusterManifest,
    Cut,
    IdleRecord,
    cut_name,
    piece_range,
)
from kvstore.backups.backup.encryption import NotEncrypted
from kvstore.backups.backup.store import Store
from kvstore.operations.snapshots import SnapshotToken


class ArchiveView(Archive):
    """Reads `parallel` manifests of a chain at once."""

    def __init__(self, store: Store, parallel: int = 1) -> None:
        super().__init__(store)
        self._begun: list[str] = []  # the series that have pieces but no manifest
        self._idle: IdleRecord | None = None
        self._series: dict[str, Series] = {}
        self._damage: list[tuple[str, int | None]] = []  # with the time until which it hides a keyspace
        self._parallel = parallel
        self._spans: list[Span] | None = None
        self._cuts: dict[tuple[str, int, bool], Cut] = {}

    def cut(self, series: str, number: int, *, merged: bool = False) -> Cut:
        key = series, number, merged
        if key not in self._cuts:
            self._cuts[key] = super().cut(series, number, merged=merged)
        return self._cuts[key]

    def series(self, series: str) -> Series:
        if series not in self._series:
            self._series[series] = super().series(series)
        return self._series[series]

    def cluster_at(self, time_ms: int | None = None) -> ClusterManifest:
        """A damaged manifest is replaced by one without credentials, limits and settings, so that it hides no data."""
        try:
            return super().cluster_at(time_ms)
        except BackupDamaged, NotEncrypted:
            if self._substitute is None:
                raise
            return self._substitute

    def cluster_damage(self, time_ms: int | None = None) -> str:
        """Why the credentials, limits and settings of that time cannot be read, if so."""
        try:
            found = super().cluster_at(time_ms)
        except (BackupDamaged, NotEncrypted) as error:
            return str(error)
        self.spans()
        reached = self._idle.unchanged.get(CLUSTER, (0, 0))[0] if self._idle else 0
        if found.number == self.series(CLUSTER).last < reached and reached > super().series(CLUSTER).last:
            return f"{cut_name(CLUSTER, reached)} is missing"
        return ""

    def last_with_policy(self, before: ClusterManifest) -> ClusterManifest | None:
        """The last earlier manifest that has credentials, limits and settings. It was followed by `--only`."""
        for number in range(before.number - 1, self.series(CLUSTER).floor - 1, -1)[:SKIPPED_MAX]:
            with suppress(BackupDamaged, NotEncrypted):
                if not (manifest := self.cluster_manifest(number)).only:
                    return manifest
        return None

    @cached_property
    def _substitute(self) -> ClusterManifest | None:
        return self.substitute()

    def spans(self) -> list[Span]:
        if self._spans is None:
            self.cluster_at()
            self._idle = self.idle_record()  # before listing a series, so that a follower's progress is not damage
            known = {*self.series_ids(unfinished=True), *(self._idle.unchanged if self._idle else ())} - {CLUSTER}
            self._spans = _sorted(span for series in sorted(known) for span in self._spans_of(series))
        return self._spans

    def _spans_of(self, series_id: str) -> list[Span]:
        series = super().series(series_id)
        later = self.store.list(*piece_range(series_id, range(series.last + 1, NUMBER_MAX)))
        # A piece is written before its manifest, and after the one before that.
        proven = [int(found["number"]) - 1 for found in map(PIECE.fullmatch, later) if found]
        reached = max([*proven, self._idle.unchanged.get(series_id, (0, 0))[0] if self._idle else 0])
        series = self._series[series_id] = series if reached <= series.last else super().series(series_id)
        lost = f"{cut_name(series.id, reached)} is missing" if reached > series.last else ""
        try:
            spans = self.spans_of(series, self._idle)
        except BackupDamaged as error:
            spans, lost = [], str(error)
        if not spans:
            if lost:
                self._damage.append((lost, None))
            elif later and not series.last:
                self._begun.append(series_id)
            return []
        if lost and spans[-1].is_open:
            spans[-1] = replace(spans[-1], gap=Gap(spans[-1].to_ms, None, lost))
        try:
            self.cut(series.id, series.floor)
        except BackupDamaged as error:
            self._damage.append((str(error), spans[0].from_ms))
        return spans

    def keyspaces(self, time_ms: int | None = None) -> list[str]:
        """Also those that existed at the time, but whose cuts begin later or are all pruned.

        Invariant: no keyspace is left out of a restore merely because its oldest cut is newer than another's.
        """
        names = super().keyspaces(time_ms)
        listed = {} if time_ms is None else self.cluster_at(time_ms).keyspaces
        begun = {span.keyspace.series for span in self.spans() if span.from_ms <= (time_ms or 0)}
        return sorted({*names, *(name for one, name in listed.items() if one not in begun and self.series(one).last)})

    def maybe_pruned(self, time_ms: int) -> list[str]:
        """The keyspaces that may have existed at the time, if an older follower did not record which did."""
        if self.cluster_at(time_ms).format >= LINEAGE_FORMAT:
            return []
        pruned = {span.keyspace.name for span in self.spans() if self.series(span.keyspace.series).floor > 1}
        return sorted(pruned - {span.keyspace.name for span in self.spans() if span.from_ms <= time_ms})

    def archived_until(self, cut: Cut) -> int:
        """Where the archive's knowledge of the keyspace ends, or is interrupted, after the cut."""
        series = self.series(cut.keyspace.series)
        following = self.first_intact(series.id, range(cut.number + 1, series.last + 1)[:1])[0]
        if following is not None and following.unseen_from_ms is not None:
            return following.unseen_from_ms
        return max(span.to_ms for span in self.spans() if span.keyspace.series == series.id)

    def unseen_change(self, manifest: ClusterManifest) -> ClusterManifest | None:
        """The next manifest, if it has changes of which the time is unknown."""
        with suppress(BackupDamaged, NotEncrypted):
            if (following := self.cluster_manifest(manifest.number + 1)).unseen_from_ms is not None:
                return following
        return None

    def without_cut(self, time_ms: int | None = None) -> list[str]:
        """The keyspaces of that time whose first base is incomplete. An older follower did not record their names."""
        self.spans()
        cluster = self.cluster_at(time_ms)
        if cluster.format < LINEAGE_FORMAT:
            return [f"series {series}" for series in self._begun]
        return sorted(name for series, name in cluster.keyspaces.items() if not self.series(series).last)

    def check(self, on_read: OnRead | None = None) -> list[str]:
        """Turn the cuts that are lost into gaps of `spans`, and return the reasons.

        With `on_read`, every file is read. Otherwise this checks that the files of each span's newest chain exist, and
        the bases and manifests of its older ones.
        """
        reasons, checked = [], []
        for span in self.spans():
            audit = Audit(self, self.series(span.keyspace.series), on_read)
            rest = span
            for numbers in audit.chains(span.first, span.last):
                if loss := self._loss(audit, span, numbers, base_only=on_read is None and span.last not in numbers):
                    rest, *after = self._divided(rest, loss)
                    checked += after
                    reasons.append(loss.reason)
            checked.append(rest)
        self._spans = _sorted(checked)
        return reasons

    def _loss(self, audit: Audit, span: Span, numbers: range, *, base_only: bool = False) -> Loss | None:
        series = span.keyspace.series
        self._read_ahead(series, numbers[:1] if base_only else numbers)
        loss = audit.loss(numbers, base_only=base_only)
        self._cuts.clear()  # only one chain is held in memory
        return loss if loss and numbers.start >= self.floor(series) else None  # or it was pruned meanwhile

    def _divided(self, span: Span, loss: Loss) -> list[Span]:
        """The part of the span before the loss, which may be empty, and the part after it, if any."""
        resumed = self.first_intact(span.keyspace.series, range(loss.last + 1, span.last + 1))[0]
        after = [replace(span, first=resumed.number, from_ms=resumed.time_ms)] if resumed else []
        end_ms = span.gap.to_ms if span.gap else span.to_ms + 1 if span.ended else None
        gap = Gap(max(loss.intact_ms, span.from_ms), resumed.time_ms if resumed else end_ms, loss.reason)
        to_ms = loss.intact_ms if loss.first > span.first else span.from_ms - 1
        return [replace(span, last=loss.first - 1, to_ms=to_ms, gap=gap, ended="" if after else span.ended), *after]

    def newest_intact_ms(self, keyspace: str, time_ms: int | None, on_read: OnRead) -> int | None:
        """The time of the keyspace's last cut, up to that time, whose files were all read and found intact."""
        for span in reversed(self.spans()):
            if span.keyspace.name != keyspace or not span.numbers:
                continue
            audit = Audit(self, self.series(span.keyspace.series), on_read)
            for numbers in audit.chains(span.first, span.last if time_ms is None else self.number_at(span, time_ms)):
                loss = self._loss(audit, span, numbers)
                if (number := loss.first - 1 if loss else numbers[-1]) >= max(numbers.start, span.first):
                    return self.cut(span.keyspace.series, number).time_ms
        return None

    def was_pruned(self, keyspace: str, time_ms: int | None) -> bool:
        """Whether the chain of that cut has been pruned since the archive was listed."""
        with suppress(NotRestorable, BackupDamaged):
            series, number = self.locate(keyspace, time_ms)
            return next(Audit(self, series).chains(number, number)).start < self.floor(series.id)
        return False

    def highest_revisions(self) -> dict[str, tuple[int, int]]:
        """By keyspace name: the highest revision in any cut, and that cut's time."""
        found: dict[str, tuple[int, int]] = {}
        for cut in self.last_cuts():
            seen = revision_of(cut), cut.time_ms
            found[cut.keyspace.name] = max(seen, found.get(cut.keyspace.name, seen))
        return found

    def damage_at(self, time_ms: int | None) -> list[str]:
        """The problems that may hide a keyspace at that time. None means now."""
        self.spans()
        return [text for text, end_ms in self._damage if end_ms is None or (time_ms is not None and time_ms < end_ms)]

    def chain(self, series: Series, number: int) -> Chain:
        self._cuts = {key: cut for key, cut in self._cuts.items() if key[0] == series.id}  # bounds the memory
        if number in series.numbers:
            self._read_ahead(series.id, next(Audit(self, series).chains(number, number)))
        return super().chain(series, number)

    def _read_ahead(self, series: str, numbers: range) -> None:
        if self._parallel > 1 and numbers[1:]:
            pool = ThreadPoolExecutor(self._parallel, "fetch")
            try:
                with suppress(BackupDamaged):  # it is raised again for a caller that needs that manifest
                    list(pool.map(lambda one: self.cut(series, one), numbers))
            finally:
                pool.shutdown(cancel_futures=True)

    def nearest_ms(self, time_ms: int, keyspace: str | None = None) -> list[int]:
        """The last restorable time before the given one and the first after it, of those that exist."""
        spans = [span for span in self.spans() if span.numbers and keyspace in (None, span.keyspace.name)]
        before = sorted(span.to_ms for span in spans if span.to_ms < time_ms)
        after = sorted(span.from_ms for span in spans if span.from_ms > time_ms)
        return before[-1:] + after[:1]


def revision_of(cut: Cut) -> int:
    """The highest of its shards."""
    return max(revision for _, _, revision in SnapshotToken.decode(cut.snapshot).position.within(b"", b""))


def _sorted(spans: Iterable[Span]) -> list[Span]:
    return sorted(spans, key=lambda span: (span.keyspace.name, span.from_ms))

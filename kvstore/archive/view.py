"""An archive as it was when it was first listed, for a command that resolves many keyspaces.

Invariant: a damaged series hides no other, but `damage_at` lists it, and the caller decides whether it matters.
"""

from __future__ import annotations

from bisect import bisect_right
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import cached_property

from kvstore.archive.catalog import Archive, Chain, Gap, Series, Span
from kvstore.archive.cuts import CLUSTER, NUMBERED, PIECE, ClusterManifest, Cut, IdleRecord, cut_name
from kvstore.backup.frames import BackupDamaged
from kvstore.backup.store import Store


class ArchiveView(Archive):
    """Reads `parallel` manifests of a chain at once."""

    def __init__(self, store: Store, parallel: int = 1) -> None:
        super().__init__(store)
        self.unfinished = 0  # keyspaces whose first base is incomplete; set by `spans`
        self._damage: list[tuple[str, int | None]] = []  # with the time until which it hides a keyspace
        self._parallel = parallel
        self._spans: list[Span] | None = None
        self._cuts: dict[tuple[str, int, bool], Cut] = {}

    def cut(self, series: str, number: int, *, merged: bool = False) -> Cut:
        key = series, number, merged
        if key not in self._cuts:
            self._cuts[key] = super().cut(series, number, merged=merged)
        return self._cuts[key]

    def cluster_at(self, time_ms: int | None = None) -> ClusterManifest:
        """A damaged manifest is replaced by one without credentials, limits and settings, so that it hides no data."""
        try:
            return super().cluster_at(time_ms)
        except BackupDamaged:
            if self._substitute is None:
                raise
            return self._substitute

    def cluster_damage(self, time_ms: int | None = None) -> str:
        """Why `cluster_at` returns a substitute for that time, if it does."""
        try:
            super().cluster_at(time_ms)
        except BackupDamaged as error:
            return str(error)
        return ""

    @cached_property
    def _substitute(self) -> ClusterManifest | None:
        """Takes the archive's id from the first keyspace whose newest manifest is intact."""
        for series in map(self.series, self.series_ids()):
            with suppress(BackupDamaged):
                cut = self._read(cut_name(series.id, series.last), Cut)
                return ClusterManifest(
                    format=cut.format,
                    archive=cut.archive,
                    time_ms=0,
                    number=1,
                    previous="",
                    follower="",
                    interval_ms=0,
                    retain_ms=0,
                    only=(cut.keyspace.name,),
                    cluster=cut.keyspace.cluster,
                )
        return None

    def spans(self) -> list[Span]:
        if self._spans is None:
            self.cluster_at()
            idle = self.idle_record()
            reached = self._reached(idle)  # before listing a series, so that a follower's progress is not damage
            found = [span for one in sorted(reached) for span in self._spans_of(self.series(one), reached[one], idle)]
            self._spans = sorted(found, key=lambda span: (span.keyspace.name, span.from_ms))
        return self._spans

    def _reached(self, idle: IdleRecord | None) -> dict[str, int]:
        """For each series, a manifest number that other files prove to have existed."""
        reached: dict[str, int] = {}
        for name in self.store.list():
            if found := PIECE.fullmatch(name) or NUMBERED.fullmatch(name):  # a piece is written before its manifest
                reached[found["series"]] = max(reached.get(found["series"], 0), int(found["number"]) - 1)
        reached.pop(CLUSTER, None)
        unchanged = idle.unchanged if idle else {}
        return {series: max(number, unchanged.get(series, (0, 0))[0]) for series, number in reached.items()}

    def _spans_of(self, series: Series, reached: int, idle: IdleRecord | None) -> list[Span]:
        lost = f"{cut_name(series.id, reached)} is missing" if reached > series.last else ""
        try:
            spans = self.spans_of(series, idle)
        except BackupDamaged as error:
            spans, lost = [], str(error)
        if not spans:
            self.unfinished += series.last == 0
            self._damage += [(lost, None)] if lost else []
            return []
        if lost and spans[-1].is_open:
            spans[-1] = replace(spans[-1], gap=Gap(spans[-1].to_ms, None, lost))
        try:
            self.cut(series.id, series.floor)
        except BackupDamaged as error:
            self._damage.append((str(error), spans[0].from_ms))
        return spans

    def damage_at(self, time_ms: int | None) -> list[str]:
        """The problems that may hide a keyspace at that time. None means now."""
        self.spans()
        return [text for text, end_ms in self._damage if end_ms is None or (time_ms is not None and time_ms < end_ms)]

    def chain(self, series: Series, number: int) -> Chain:
        if self._parallel > 1 and number in series.numbers:
            merged = series.merged[: bisect_right(series.merged, number)]
            first = max(self.cut(series.id, number).base, series.floor, *merged)
            pool = ThreadPoolExecutor(self._parallel, "fetch")
            try:
                with suppress(BackupDamaged):  # it is raised again below, if the chain needs that manifest
                    list(pool.map(lambda one: self.cut(series.id, one), range(first, number)))
            finally:
                pool.shutdown(cancel_futures=True)
        return super().chain(series, number)

    def nearest_ms(self, time_ms: int, keyspace: str | None = None) -> list[int]:
        """The last restorable time before the given one and the first after it, of those that exist."""
        spans = [span for span in self.spans() if keyspace in (None, span.keyspace.name)]
        before = sorted(span.to_ms for span in spans if span.to_ms < time_ms)
        after = sorted(span.from_ms for span in spans if span.from_ms > time_ms)
        return before[-1:] + after[:1]

"""An archive as it was when it was first listed, for a command that resolves many keyspaces.

Invariant: a damaged series hides no other, but is listed in `damage`, and the caller must decide whether it matters.
"""

from __future__ import annotations

from bisect import bisect_right
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from kvstore.archive.catalog import Archive, Chain, Series, Span
from kvstore.archive.cuts import Cut
from kvstore.archive.storage import Store
from kvstore.backup.frames import BackupDamaged


class ArchiveView(Archive):
    """Reads `parallel` manifests of a chain at once."""

    def __init__(self, store: Store, parallel: int = 1) -> None:
        super().__init__(store)
        self.damage: list[BackupDamaged] = []  # set by `spans`
        self.unfinished = 0  # likewise: the keyspaces whose first base is incomplete
        self._parallel = parallel
        self._spans: list[Span] | None = None
        self._cuts: dict[tuple[str, int, bool], Cut] = {}

    def cut(self, series: str, number: int, *, merged: bool = False) -> Cut:
        key = series, number, merged
        if key not in self._cuts:
            self._cuts[key] = super().cut(series, number, merged=merged)
        return self._cuts[key]

    def spans(self) -> list[Span]:
        if self._spans is None:
            self.cluster_at()
            idle, found = self.idle_record(), []
            for series in map(self.series, self.series_ids()):
                self.unfinished += series.last == 0
                try:
                    found += self.spans_of(series, idle)
                except BackupDamaged as error:
                    self.damage.append(error)
            self._spans = sorted(found, key=lambda span: (span.keyspace.name, span.from_ms))
        return self._spans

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

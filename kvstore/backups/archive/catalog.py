"""Reads an archive's manifests: what can be restored, and from which files.

Every method blocks, and may raise StoreError, KeyMismatch or BackupDamaged. Finding a cut by time reads a logarithmic
number of manifests, and listing ranges a few per base.

Invariant: a chain is returned only if every manifest in it belongs to this archive and links to the one before.
Invariant: a time inside a gap resolves to nothing.
Invariant: files below a series' floor are ignored: they are being pruned, or a superseded follower wrote them.
"""

from bisect import bisect_right
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.archive import cuts
from kvstore.backups.archive.cuts import CLUSTER, ClusterManifest, Cut, Document, IdleRecord, KeyspaceInfo
from kvstore.backups.backup.encryption import KeyMismatch, KeyMissing, NotEncrypted
from kvstore.backups.backup.store import Store
from kvstore.base.policy_document import DURATION_SECONDS_MAX
from kvstore.base.times import format_ms

IDLE_READS_MAX: Final = 5  # a follower may replace the record between listing and reading
SKIPPED_MAX: Final = 100  # consecutive damaged manifests

Chain = tuple[Cut, ...]
"""A base, then its increments in order. The last one is the cut that it restores."""


class NotRestorable(Exception):
    """The archive does not have the keyspace, or not at that time."""


class NoArchive(NotRestorable):
    """The store holds no archive."""


@dataclass(frozen=True, slots=True)
class Series:
    """The files of a series at the time of a listing."""

    id: str
    floor: int  # the first number that has not been pruned
    last: int  # below `floor` if the series is empty
    merged: tuple[int, ...]  # the numbers that have a merged base, ascending

    @property
    def numbers(self) -> range:
        return range(self.floor, self.last + 1)


@dataclass(frozen=True, slots=True)
class Span:
    """A restorable range: from a cut to the last time at which the keyspace's contents are known."""

    keyspace: KeyspaceInfo
    first: int  # numbers of cuts
    last: int
    from_ms: int
    to_ms: int
    ended: str = ""  # why the series ends here, such as "deleted"
    gap: Gap | None = None  # what follows it

    @property
    def numbers(self) -> range:
        """Empty if all of its cuts are lost. The span then only carries its gap."""
        return range(self.first, self.last + 1)

    @property
    def is_open(self) -> bool:
        """Whether a follower can extend it."""
        return not self.ended and self.gap is None


@dataclass(frozen=True, slots=True)
class Gap:
    from_ms: int
    to_ms: int | None  # None if the newest cut is lost
    reason: str


class Archive:
    """Caches only the archive's id, so one object may follow a growing archive, from several threads."""

    def __init__(self, store: Store) -> None:
        self.store = store

    @cached_property
    def id(self) -> str:
        return self.cluster_at().archive

    # -- files

    def series_ids(self, *, unfinished: bool = False) -> list[str]:
        """Of the keyspaces, including deleted ones. With `unfinished`, also those that have only pieces."""
        found = {one for top in ("cuts/", "pieces/")[: 1 + unfinished] for one in self.store.folders(top)}
        return sorted(one for one in found - {CLUSTER} if cuts.NUMBERED.fullmatch(cuts.cut_name(one, 1)))

    def series(self, series: str) -> Series:
        # In this order, whatever a concurrent prune hides from the first listings is below the floor.
        merged = self._numbers("bases", series)
        numbers, floor = self._numbers("cuts", series, max(merged, default=0)), self.floor(series)
        last = max(numbers + merged + [floor - 1])
        return Series(series, floor, last, tuple(number for number in merged if number >= floor))

    def missing(self, series: str, numbers: range) -> Iterator[int]:
        """Those of the numbers that have no manifest."""
        stored = set(
            self.store.list(f"cuts/{series}/", *(cuts.cut_name(series, one) for one in (numbers.start, numbers.stop)))
        )
        return (number for number in numbers if cuts.cut_name(series, number) not in stored)

    def floor(self, series: str) -> int:
        return max([1, *self._numbers("pruned", series)])

    def _numbers(self, folder: str, series: str, first: int = 0) -> list[int]:
        prefix = f"{folder}/{series}/"
        found = map(cuts.NUMBERED.fullmatch, self.store.list(prefix, f"{prefix}{first:012}" if first else ""))
        return [int(match["number"]) for match in found if match and cuts.is_own(match[0])]

    def cut(self, series: str, number: int, *, merged: bool = False) -> Cut:
        """One manifest, checked in itself but not against its neighbours."""
        name = (cuts.base_name if merged else cuts.cut_name)(series, number)
        archive = self.id  # the keys open that manifest, so a file that disagrees about encryption is at fault
        try:
            cut = self._read(name, Cut)
        except (KeyMissing, NotEncrypted) as error:
            raise BackupDamaged(str(error)) from None
        if cut.archive != archive:
            raise BackupDamaged(f"{name} belongs to another archive")
        if (cut.keyspace.series, cut.number) != (series, number) or (merged and cut.kind != "base"):
            raise BackupDamaged(f"{name} holds another manifest: {cut.kind} {cut.number} of {cut.keyspace.series}")
        if problem := cuts.problem_of(cut):
            raise BackupDamaged(f"{name}: {problem}")
        return cut

    def newest(self, series: Series) -> Cut | None:
        """The newest manifest that can be read. The caller must notice if that is not the last."""
        return self.first_intact(series.id, series.numbers[::-1])[0]

    def first_intact(self, series: str, numbers: range) -> tuple[Cut | None, str]:
        """The first of these manifests that is intact, and what was wrong before it."""
        damage = ""
        for number in numbers[:SKIPPED_MAX]:
            try:
                return self.cut(series, number), damage
            except BackupDamaged as error:
                damage = damage or str(error)
        return None, damage

    def cluster_manifest(self, number: int) -> ClusterManifest:
        name = cuts.cut_name(CLUSTER, number)
        manifest = self._read(name, ClusterManifest)
        if manifest.number != number:
            raise BackupDamaged(f"{name} holds manifest {manifest.number}")
        return manifest

    def idle_record(self) -> IdleRecord | None:
        """None if it is damaged: without it, ranges only end earlier."""
        for _ in range(IDLE_READS_MAX):
            names = [name for name in self.store.list("idle/") if cuts.IDLE.fullmatch(name)]
            if not names:
                break
            try:
                record = cuts.decode(self._bytes(names[-1]), IdleRecord, names[-1])
            except FileNotFoundError:
                continue
            except BackupDamaged, KeyMismatch:
                break
            return record if record.archive == self.id else None
        return None

    def heads(self) -> list[Cut]:
        """The newest intact manifest of each keyspace."""
        return [head for series in self.series_ids() if (head := self.newest(self.series(series)))]

    def last_cuts(self) -> Iterator[Cut]:
        """The newest intact base or increment of each series."""
        for series in map(self.series, self.series_ids()):
            cut = self.newest(series)
            if cut is not None and cut.kind == "end":
                cut = self.first_intact(series.id, range(cut.number - 1, series.floor - 1, -1))[0]
            if cut is not None and cut.snapshot:
                yield cut

    def latest_ms(self) -> int:
        """The last time at which a follower wrote."""
        documents = self.intact_cluster(), self.idle_record(), *self.heads()
        return max(one.time_ms for one in documents if one is not None)

    def _read[D: Document](self, name: str, kind: type[D]) -> D:
        try:
            return cuts.decode(self._bytes(name), kind, name)
        except FileNotFoundError:
            raise BackupDamaged(f"{name} is missing") from None

    def _bytes(self, name: str) -> bytes:
        data = bytearray()
        for block in self.store.read(name):
            data += block
            if len(data) > cuts.DOCUMENT_BYTES_MAX:
                raise BackupDamaged(f"{name} is too large for a manifest")
        return bytes(data)

    # -- credentials, limits and settings

    def cluster_at(self, time_ms: int | None = None) -> ClusterManifest:
        """The manifest in force at the time (by default the newest), or else the oldest. Raises NoArchive."""
        numbers = self.series(CLUSTER).numbers
        if not numbers:
            if any(self.series(one).last for one in self.series_ids()):
                raise BackupDamaged(f"cuts/{CLUSTER}/ is missing")
            raise NoArchive("there is no archive at this location")
        if time_ms is None:
            return self.cluster_manifest(numbers[-1])

        def time_of(number: int) -> int:
            """A damaged manifest gets the time of the one before, so it is chosen if it may have been in force."""
            for one in range(number, numbers.start - 1, -1)[:SKIPPED_MAX]:
                with suppress(BackupDamaged, NotEncrypted):
                    return self.cluster_manifest(one).time_ms + (one < number)
            return 0

        later = bisect_right(numbers, time_ms, key=time_of)
        manifest = self.cluster_manifest(numbers[max(0, later - 1)])
        if manifest.archive != self.id:
            raise BackupDamaged(f"{cuts.cut_name(CLUSTER, manifest.number)} belongs to another archive")
        return manifest

    def newest_cluster(self) -> ClusterManifest | None:
        """The newest manifest that is intact. Raises WrongKey, KeyMissing or NewerFormat, which are not damage."""
        for number in self.series(CLUSTER).numbers[::-1][:SKIPPED_MAX]:
            try:
                return self.cluster_manifest(number)
            except cuts.NewerFormat:
                raise
            except BackupDamaged, NotEncrypted:
                continue
        return None

    def intact_cluster(self) -> ClusterManifest:
        """Like `newest_cluster`, or else a substitute. Raises what `cluster_at` does if no manifest is intact."""
        return self.newest_cluster() or self.substitute() or self.cluster_at()

    def substitute(self) -> ClusterManifest | None:
        """A manifest without credentials, limits and settings, made from the latest intact cut. It retains all."""
        found = []
        for series in map(self.series, self.series_ids()):
            for number in series.numbers[::-1][:SKIPPED_MAX]:
                with suppress(BackupDamaged, NotEncrypted):
                    found.append(self._read(cuts.cut_name(series.id, number), Cut))
                    break
        if not found:
            return None
        cut = max(found, key=lambda one: one.time_ms)
        return ClusterManifest(
            format=cut.format,
            archive=cut.archive,
            time_ms=0,
            number=1,
            previous="",
            follower="",
            interval_ms=0,
            retain_ms=DURATION_SECONDS_MAX * 1_000,
            only=(cut.keyspace.name,),
            cluster=cut.keyspace.cluster,
        )

    # -- restorable ranges

    def spans(self) -> list[Span]:
        """Of all keyspaces, by name and time. Raises NoArchive."""
        self.cluster_at()
        idle = self.idle_record()
        found = [span for series in self.series_ids() for span in self.spans_of(self.series(series), idle)]
        return sorted(found, key=lambda span: (span.keyspace.name, span.from_ms))

    def spans_of(self, series: Series, idle: IdleRecord | None = None) -> list[Span]:
        """Oldest first. Damaged manifests at the edge of a span become a gap, so that they hide no other cut."""
        spans: list[Span] = []
        following: Cut | None = None  # the end or base after the cuts in hand
        number = series.last
        while number >= series.floor:
            last, damage = self.first_intact(series.id, range(number, series.floor - 1, -1))
            if last is None:
                if spans:
                    break
                raise BackupDamaged(damage)
            if last.kind == "end":
                following, number = last, last.number - 1
                continue
            begin = max(last.base, series.floor)
            first = self.first_intact(series.id, range(begin, last.number))[0] or last
            span = Span(last.keyspace, first.number, last.number, first.time_ms, last.time_ms)
            if damage:
                span = _closed(span, following) if following else span
                gap = Gap(min(last.time_ms, span.to_ms), following.time_ms if following else None, damage)
                spans.append(replace(span, to_ms=gap.from_ms, gap=gap))
            elif following is None:
                idle_at, until_ms = idle.unchanged.get(series.id, (0, 0)) if idle else (0, 0)
                spans.append(replace(span, to_ms=max(span.to_ms, until_ms)) if idle_at == number else span)
            elif following.kind == "base" and following.gap_from_ms is None:
                spans[-1] = replace(spans[-1], first=span.first, from_ms=span.from_ms)
            else:
                spans.append(_closed(span, following))
            following, number = first, begin - 1
        return [self._before_gap(span) for span in reversed(spans)]

    def _before_gap(self, span: Span) -> Span:
        """Leave out the cuts that a follower found to be lost. Its next base has a gap that begins before them."""
        if span.gap is None:
            return span

        def time_of(number: int) -> int:
            cut = self.first_intact(span.keyspace.series, range(number, span.last + 1))[0]
            return cut.time_ms if cut else span.to_ms + 1

        if time_of(span.last) <= span.to_ms:
            return span
        last = span.first - 1 + bisect_right(span.numbers, span.to_ms, key=time_of)
        return replace(span, last=last, gap=replace(span.gap, from_ms=max(span.to_ms, span.from_ms)))

    def keyspaces(self, time_ms: int | None = None) -> list[str]:
        """The names of the keyspaces that existed at the time, or of those that have not ended, even within a gap."""
        grace_ms = self.cluster_at().grace_ms
        lives: dict[str, tuple[int, Span]] = {}
        for span in self.spans():
            lives[span.keyspace.series] = lives.get(span.keyspace.series, (span.from_ms,))[0], span
        if time_ms is None:
            return sorted({span.keyspace.name for _, span in lives.values() if not span.ended})
        names = {
            span.keyspace.name
            for from_ms, span in lives.values()
            if from_ms <= time_ms and (not span.ended or time_ms <= ((span.gap or span).to_ms or time_ms))
        }
        if not names:
            _span_at([span for _, span in lives.values()], time_ms, grace_ms, "the archive")
        return sorted(names)

    # -- chains

    def resolve(self, keyspace: str, time_ms: int | None = None) -> Chain:
        """The chain of the last cut at or before the time, by default the newest. Raises NotRestorable."""
        return self.chain(*self.locate(keyspace, time_ms))

    def locate(self, keyspace: str, time_ms: int | None = None) -> tuple[Series, int]:
        """Like `resolve`, but returns the cut's series and number."""
        spans = [span for span in self.spans() if span.keyspace.name == keyspace]
        if not spans:
            raise NotRestorable(f"the archive has no cut of keyspace {keyspace!r}")
        if time_ms is None:
            if spans[-1].gap is not None and spans[-1].gap.to_ms is None:
                raise BackupDamaged(spans[-1].gap.reason)
            return self.series(spans[-1].keyspace.series), spans[-1].last
        span = _span_at(spans, time_ms, self.cluster_at().grace_ms, f"keyspace {keyspace!r}")
        return self.series(span.keyspace.series), self.number_at(span, time_ms)

    def number_at(self, span: Span, time_ms: int) -> int:
        """Of the span's last cut at or before the time. A damaged manifest is chosen if it may be that cut."""

        def time_of(number: int) -> int:
            cut = self.first_intact(span.keyspace.series, range(number, span.first - 1, -1))[0]
            return cut.time_ms + (cut.number < number) if cut else 0

        return span.first - 1 + bisect_right(span.numbers, time_ms, key=time_of)

    def chain(self, series: Series, number: int) -> Chain:
        """The shortest chain that restores the cut. Raises NotRestorable if that is pruned or an end."""
        if number not in series.numbers or (cut := self.cut(series.id, number)).kind == "end":
            raise NotRestorable(f"series {series.id} has no cut {number}")
        chain = [cut]
        while cut.kind != "base":
            if cut.number in series.merged:
                chain[-1] = self.merged_base(cut)
                break
            if cut.number == series.floor:
                raise BackupDamaged(f"{cuts.base_name(series.id, cut.number)} is missing")
            earlier = self.cut(series.id, cut.number - 1)
            check_link(earlier, cut)
            chain.append(cut := earlier)
        return tuple(reversed(chain))

    def merged_base(self, cut: Cut) -> Cut:
        """The merged base that stands for the cut."""
        base = self.cut(cut.keyspace.series, cut.number, merged=True)
        if (base.previous, base.time_ms, base.snapshot) != (cut.checksum, cut.time_ms, cut.snapshot):
            raise BackupDamaged(f"{cuts.base_name(cut.keyspace.series, cut.number)} was made from another cut")
        return base

    def bases(self, series: Series) -> Iterator[Cut]:
        """Those read from the cluster and the merged ones, newest first."""
        number = series.last
        while number >= series.floor:
            read = self.cut(series.id, number).base
            for merged in reversed(series.merged):
                if read < merged <= number:
                    yield self.merged_base(self.cut(series.id, merged))
            if read >= series.floor:
                yield self.cut(series.id, read)
            number = read - 1


def check_link(earlier: Cut, later: Cut) -> None:
    """Raises BackupDamaged unless these are consecutive manifests of a series."""
    continues = later.kind == "base" or (earlier.kind != "end" and earlier.base == later.base)
    if later.previous != earlier.checksum or later.time_ms <= earlier.time_ms or not continues:
        name = cuts.cut_name(later.keyspace.series, later.number)
        raise BackupDamaged(f"{name} does not follow the manifest before it")


def _closed(span: Span, following: Cut) -> Span:
    if following.kind == "increment":
        return replace(span, gap=Gap(span.to_ms, following.time_ms, "the manifest of a base is damaged"))
    ended = following.reason if following.kind == "end" else ""
    if following.gap_from_ms is None:
        return replace(span, to_ms=following.time_ms - 1, ended=ended)
    gap = Gap(following.gap_from_ms, following.time_ms, following.reason)
    return replace(span, to_ms=gap.from_ms, ended=ended, gap=gap)


def _span_at(spans: list[Span], time_ms: int, grace_ms: int, subject: str) -> Span:
    """The span that covers the time. An open one also covers the wait for its next cut."""
    if not spans:
        raise NotRestorable(f"{subject} has no cut yet")
    begun = [span for span in spans if span.from_ms <= time_ms]
    if not begun:
        oldest = format_ms(min(span.from_ms for span in spans))
        raise NotRestorable(f"the time is before the oldest cut of {subject}, {oldest}")
    span = max(begun, key=lambda one: one.from_ms)
    if time_ms <= span.to_ms + (grace_ms if span.is_open else 0):
        return span
    if span.gap is not None and span.gap.to_ms is None:
        raise BackupDamaged(f"{span.gap.reason}; {subject} can be restored only up to {format_ms(span.to_ms)}")
    if span.gap is not None and span.gap.to_ms is not None and time_ms < span.gap.to_ms:
        between = f"from {format_ms(span.gap.from_ms)} to {format_ms(span.gap.to_ms)}"
        raise NotRestorable(f"{subject} has a gap {between}: {span.gap.reason}")
    cause = f" ({span.ended})" if span.ended else ""
    raise NotRestorable(f"{subject} can be restored only up to {format_ms(span.to_ms)}{cause}")

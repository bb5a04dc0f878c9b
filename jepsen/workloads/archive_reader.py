"""Reads what the followers store, through the production listing and merge, and scans the snapshots behind it.

A cut is read when its manifest appears, and again whenever a listing calls it restorable.

Invariant: damage excuses a cut that cannot be read only until a listing or a request vouches for that cut.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from msgspec.structs import replace

from jepsen.memory.bucket import MemoryStore
from jepsen.workloads.archive_check import Cut, Label, Requested, Row
from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.archive import cuts, merge
from kvstore.backups.archive.catalog import Archive, Chain, NotRestorable, Span
from kvstore.backups.archive.verify import verify
from kvstore.backups.archive.view import ArchiveView
from kvstore.base.errors import Compacted, KVError
from kvstore.base.ids import DEFAULT_KEYSPACE_NAME
from kvstore.client import Client
from kvstore.client.snapshot import Pages
from kvstore.operations.snapshots import SnapshotToken

START, END = b"archive/", b"archive0"
PAUSE_SECONDS = 0.2


class Reader:
    def __init__(self, clock: Callable[[], float], client: Client) -> None:
        self.store = MemoryStore()
        self.cuts: list[Cut] = []  # as they were stored
        self.labels: list[Label] = []
        self.requested: list[Requested] = []
        self.problems: list[str] = []
        self.damaged: list[str] = []  # the files that a fault has removed or altered
        self.newest_token = ""
        self._clock = clock
        self._client = client
        self._taken: dict[str, tuple[float, float, asyncio.Task[list[Row] | None]]] = {}  # by snapshot token
        self._read: list[tuple[Cut, str]] = []  # with its token
        self._offsets = float("inf"), float("-inf")  # the extremes of the cluster's time minus the harness's

    # -- the cluster

    def on_time(self, time_ms: int) -> None:
        """A node has just reported the cluster's time."""
        offset = time_ms / 1_000 - self._clock()
        self._offsets = min(self._offsets[0], offset), max(self._offsets[1], offset)

    @property
    def jumped_ms(self) -> float:
        """How much the times that nodes reported have differed. A restarted node may know only wrong clocks."""
        return 1_000 * (self._offsets[1] - self._offsets[0])

    def on_taken(self, token: str, sent: float) -> None:
        self._taken[token] = sent, self._clock(), asyncio.create_task(self._scan(token))

    async def scanned(self, token: str) -> None:
        if token in self._taken:
            await asyncio.wait([self._taken[token][2]])

    async def wait_scanned(self) -> None:
        for token in list(self._taken):
            await self.scanned(token)

    def stop_scanning(self) -> None:
        for _, _, scan in self._taken.values():
            scan.cancel()

    async def _scan(self, token: str) -> list[Row] | None:
        submitter = self._client._opened()  # the client has no public way to join a snapshot
        decoded = SnapshotToken.decode(token)
        while True:
            with suppress(KVError):
                pages, rows = Pages(submitter, lambda: decoded, start=START, end=END, lifetimes=True), []
                try:
                    while pages.more:
                        page = await pages.read()
                        for item, (ttl_ms, lease) in zip(page.items, page.lifetimes, strict=True):
                            revisions = item.mod_revision, item.create_revision, item.version
                            rows.append(Row(item.key.decode(), item.value.decode(), *revisions, ttl_ms > 0, lease))
                except Compacted:
                    return None
                return rows
            await asyncio.sleep(PAUSE_SECONDS)

    # -- the archive

    def on_commit(self, name: str) -> None:
        found = cuts.NUMBERED.fullmatch(name)
        if not found or not name.startswith(("cuts/", "bases/")) or found["series"] == cuts.CLUSTER:
            return
        archive, number = ArchiveView(self.store), int(found["number"])
        with self._reporting(f"cut {number}", excused=bool(self.damaged)):
            if number < (series := archive.series(found["series"])).floor:  # a superseded follower may write there
                return
            chain = archive.chain(series, number)
            if (cut := self._read_cut(archive, chain)) and name.startswith("cuts/"):
                self.cuts.append(cut)
                earliest, latest = cut.sent + self._offsets[0], self._clock() + self._offsets[1]
                self.labels.append(Label(number, chain[-1].time_ms / 1_000, earliest, latest))

    def on_request_done(self, marker: str, sent: float, at_ms: int, *, excused: bool) -> None:
        """A cut on request has returned, and named `at_ms`. The key `marker` was written before it began."""
        for time_ms in (None, at_ms):
            with self._reporting("a cut on request", excused=excused):
                archive = ArchiveView(self.store)
                if cut := self._read_cut(archive, archive.resolve(DEFAULT_KEYSPACE_NAME, time_ms)):
                    self.requested.append(Requested(marker, replace(cut, sent=sent, received=self._clock())))

    def check_listing(self) -> list[Span]:
        """Restore every time that `kvctl archive list --check` calls restorable, and return its spans."""
        listing, archive = ArchiveView(self.store), ArchiveView(self.store)
        with self._reporting("the listing", excused=bool(self.damaged)):
            if (losses := listing.check(lambda _size: None)) and not self.damaged:
                self.problems.append(f"the listing of an intact archive reports a loss: {losses[0]}")
            for span in listing.spans():
                for number in span.numbers:
                    with self._reporting(f"cut {number}, which is listed as restorable,"):
                        self._restore(archive, archive.cut(span.keyspace.series, number).time_ms, number)
                if span.numbers:
                    with self._reporting(f"the end of the restorable range of cut {span.last}"):
                        self._restore(archive, span.to_ms, span.last)
            return listing.spans()
        return []

    def _restore(self, archive: ArchiveView, time_ms: int, number: int) -> None:
        chain = archive.resolve(DEFAULT_KEYSPACE_NAME, time_ms)
        if chain[-1].number != number:
            self.problems.append(f"the time of cut {number} restores cut {chain[-1].number}")
        self._read_cut(archive, chain)

    def _read_cut(self, archive: Archive, chain: Chain) -> Cut | None:
        last, rows = chain[-1], []
        if last.snapshot not in self._taken:
            self.problems.append(f"the archive restores a cut of another cluster, {last.keyspace.cluster}")
            return None
        for key, record, ttl_ms, lease in merge.records(archive, chain, START, END):
            revisions = record.mod_revision, record.create_revision, record.version
            rows.append(Row(key.decode(), record.value.decode(), *revisions, ttl_ms > 0, lease))
        leases = sorted(one.id for one in merge.leases(archive, chain))
        sent, received, _ = self._taken[last.snapshot]
        cut = Cut(last.number, last.kind, sent, received, rows, leases, None)
        if (cut, last.snapshot) not in self._read:
            self._read.append((cut, last.snapshot))
            self.newest_token = last.snapshot
        return cut

    @contextmanager
    def _reporting(self, subject: str, *, excused: bool = False) -> Iterator[None]:
        try:
            yield
        except (BackupDamaged, NotRestorable) as error:
            if not excused:
                self.problems.append(f"{subject} cannot be read: {error}")

    def finish(self) -> list[Cut]:
        """Check the whole archive once the followers have ended, and return every different reading of a cut."""
        spans = self.check_listing()
        if not spans or not spans[-1].is_open:
            self.problems.append(f"after the faults, the newest cut is not listed as restorable: {spans[-1:]}")
        if not self.damaged:
            with self._reporting("the archive"):
                self.problems += verify(Archive(self.store)).problems
        # The number of a lost manifest is free again, and so are those below a lost marker.
        may_fork = any(name.startswith(("cuts/", "pruned/")) for name in self.damaged)
        tokens: dict[int, str] = {}
        for cut, token in self._read:
            if tokens.setdefault(cut.number, token) != token and not may_fork:
                self.problems.append(f"the archive forked: two snapshots were stored as cut {cut.number}")
            scan = self._taken[token][2]
            cut.snapshot = scan.result() if scan.done() and not scan.cancelled() else None
        return [cut for cut, _ in self._read]

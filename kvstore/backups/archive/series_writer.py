"""Extends the series of one keyspace, one cut at a time.

Invariant: the newest stored cut stays pinned until the next manifest is known to be stored, and also at exit.
Invariant: once a manifest may have been stored, its pin and pieces are kept until the store has given an answer.
Invariant: the pin of a killed attempt is released by the next one, or if it left no piece, has a short TTL.
Invariant: no cut has a lower revision than the one before it.
Invariant: a cut counts as stored only if the archive was there before and after, and all its pieces are.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.archive import cuts
from kvstore.backups.archive.audit import Audit, Loss, OnRead
from kvstore.backups.archive.catalog import Archive
from kvstore.backups.archive.cluster import Cluster
from kvstore.backups.archive.cuts import Cut, KeyspaceInfo, Pause
from kvstore.backups.archive.ownership import Behind
from kvstore.backups.archive.retention import DELETED, PAUSE_MS_MIN, Attempt, main_pause
from kvstore.backups.archive.rollback import lost_writes
from kvstore.backups.backup.encryption import KeyMismatch, WrongKey
from kvstore.backups.backup.fetch import Advance, Blocking, Fetcher, busiest_first, requests_for
from kvstore.backups.backup.pins import Pins
from kvstore.backups.backup.store import AlreadyExists, StoreError, put
from kvstore.base.clock import Clock
from kvstore.base.errors import Compacted, Forbidden, KVError, Unauthenticated
from kvstore.base.times import format_ms
from kvstore.operations.snapshots import SnapshotToken

logger = logging.getLogger("kvstore.archive")

NEW_PIN_TTL_MS = 60_000
CLEANUP_SECONDS = 3.0
REPLACED = "the cluster was recovered or replaced"


class Overtaken(Exception):
    """Another process has written to the series, or has removed the pieces of a cut in progress."""


@dataclass(slots=True)
class Shared:
    """What the writers of one follower have in common."""

    cluster: Cluster
    archive: Archive
    fetcher: Fetcher
    blocking: Blocking
    clock: Clock
    progress: Callable[[], AbstractContextManager[Advance]]  # of a base
    require_present: Callable[[], None]  # blocks; raises unless the archive is still at its location
    retain_ms: int = 0
    grace_ms: int = 0
    usual_lag_ms: int | None = None  # None if the archive's format cannot mark a manifest as late
    latest_ms: int = 0  # of all labels
    unchanged: dict[str, tuple[int, int]] = field(default_factory=dict)  # as in IdleRecord
    pause: Pause = (0, 0)  # as in ClusterManifest

    @property
    def refresh_ms(self) -> int:
        """Even an idle keyspace gets a cut this often, so that its old files can be pruned."""
        return self.retain_ms // 2

    def now_ms(self) -> int:
        return self.cluster.time_ms() or self.clock.wall_ms()

    def unseen_from_ms(self, seen_ms: int, time_ms: int) -> int | None:
        """For a manifest of that time, whose subject was last seen at `seen_ms`.

        Invariant: readers can tell a period without changes from one in which no follower stored them.
        """
        return seen_ms if self.usual_lag_ms is not None and 0 < seen_ms < time_ms - self.usual_lag_ms else None

    def label(self, *, after: int = 0) -> int:
        """The cluster's time, except that it never goes back."""
        now_ms = self.now_ms()
        if 0 < self.latest_ms < now_ms - PAUSE_MS_MIN:
            self.pause = main_pause(self.pause, (self.latest_ms, now_ms), self.retain_ms)
        self.latest_ms = max(self.latest_ms, now_ms, after + 1)
        return self.latest_ms


@dataclass(frozen=True, slots=True)
class _Draft:
    """A manifest whose pieces are stored."""

    cut: Cut
    attempt: Attempt
    begun: float = 0.0  # loop times before and after its snapshot was taken
    taken: float = 0.0


class SeriesWriter:
    """`step` and `end` must not overlap. They raise TEMPORARY errors, Overtaken or Behind."""

    def __init__(self, shared: Shared, keyspace: KeyspaceInfo) -> None:
        self._shared = shared
        self._loop = asyncio.get_running_loop()
        self.keyspace = keyspace
        self.head: Cut | None = None  # the newest manifest that can be read
        self.is_head_known = False  # until `load` has looked for it
        self.current_at: float | None = None  # the loop time at which the keyspace last equalled `head`
        self.wanted = 0  # someone waits for a base with at least this number
        self.pin_lost = asyncio.Event()  # the head's pin has expired, or another process has stored a later cut
        self._broken = ""  # why the next base follows a gap, if the chain has ended
        self._loss: Loss | None = None  # the last one that was found
        self.added_bytes = self.added_pieces = 0  # by this process, since the last base
        self._number = 0  # of the next manifest; 0 until the series has been read
        self._is_checked = False  # by `load`
        self._contested = True  # whether another attempt may have been made at the next manifest
        self._head_taken: float | None = None
        self._draft: _Draft | None = None
        self.pins = Pins(shared.cluster, keyspace.name, self._on_pin_lost)  # the follower renews them

    @property
    def loss(self) -> Loss | None:
        """What makes the newest cut unrestorable, until a base follows."""
        return self._loss if self._loss and self.head and self.head.base <= self._loss.last else None

    @property
    def needs_base(self) -> str:
        """The reason, if the chain is not to be continued."""
        if self.loss is not None:
            return self.loss.reason
        return self._broken or ("a base was requested" if self.head and self.head.base < self.wanted else "")

    def age(self) -> float | None:
        """Seconds since the keyspace last equalled its newest restorable cut, or None if not known yet."""
        if self.loss is not None:
            return (self._shared.now_ms() - self.loss.intact_ms) / 1_000
        return None if self.current_at is None else self._loop.time() - self.current_at

    async def check(self, on_read: OnRead | None = None) -> None:
        """Ask for a base if a file of the newest chain is missing, or with `on_read` damaged. May overlap a step."""
        shared, head = self._shared, self.head
        if head is None or head.kind == "end" or self.loss is not None:
            return

        def find() -> Loss | None:
            series = shared.archive.series(self.keyspace.series)
            audit = Audit(shared.archive, series, on_read)
            loss = next(map(audit.loss, audit.chains(head.number, head.number)), None)
            if loss is None:
                return None
            shared.require_present()
            series = shared.archive.series(series.id)
            return None if loss.first < max(series.floor, 0, *series.merged) else loss  # a merge has passed it

        # The second search rules out a volume that was unmounted during the first.
        try:
            if await shared.blocking(find):
                self._loss = await shared.blocking(find) or self._loss
        except WrongKey as error:
            logger.error("%s: the chain needs another key, so the next cut is a base: %s", self.keyspace.name, error)
            self.wanted = head.number + 1
        if self.loss is not None:
            logger.error("%s: cuts are lost, so the next one is a base: %s", self.keyspace.name, self.needs_base)

    async def step(self) -> bool:
        """Store a cut, unless nothing has changed. Returns False if it only finished the cut of an earlier step."""
        if await self._resume():
            return False
        try:
            if self._is_continuous() and self.loss is None and await self._is_idle():
                return True
            await self._cut()
        except Compacted as error:
            if not self._is_continuous():
                raise
            await self._require_head()  # a follower that overtook this one has released the pin
            logger.warning("%s: history was lost, which leaves a gap: %s", self.keyspace.name, error.message)
            self._broken = "history was lost"
            await self._cut()
        return True

    async def end(self, reason: str) -> bool:
        """Close the series. Returns False if the keyspace still answers, as after a stale listing."""
        await self._resume()
        if self.head is None or self.head.kind == "end":
            return True
        if reason == DELETED:
            try:
                await self._shared.cluster.changed(self.keyspace.name, self.head.snapshot)
            except Forbidden, Unauthenticated:  # it may only be hidden
                raise
            except KVError:
                pass
            else:
                return False
        time_ms = self._shared.label(after=self.known_ms())
        if reason != DELETED or time_ms - self.known_ms() > self._shared.grace_ms:
            self._broken = reason
        end = self._manifest(kind="end", base=self.head.base, time_ms=time_ms, reason=reason)
        self._draft = _Draft(end, Attempt(self.keyspace.series, self._number, ""))
        await self._publish(self._draft)
        return True

    # -- what is stored

    async def _resume(self) -> bool:
        """Read the series if needed. Returns whether that left a manifest of an earlier step to be published."""
        await self.load()
        if self._draft is None:
            return False
        await self._publish(self._draft)
        return True

    async def load(self) -> None:
        """Read the series, unless that is done.

        Invariant: only the first reading checks the whole chain, so being overtaken costs the same with any length.
        """
        if self._number:
            return
        shared = self._shared
        series = await shared.blocking(partial(shared.archive.series, self.keyspace.series))
        head = await shared.blocking(partial(shared.archive.newest, series))
        self.head, self.is_head_known, self._head_taken = head, True, None
        self.pins.abandon()
        self._broken = ""
        last = max(series.last, shared.unchanged.get(series.id, (0, 0))[0])
        if head is not None and head.number != last:
            self._broken = f"{cuts.cut_name(series.id, head.number + 1)} is missing or damaged"
        elif head is not None and head.kind == "end":
            self._broken = "the keyspace is back"
        elif head is not None:
            await self.pins.hold(head.snapshot)
            with suppress(BackupDamaged):  # the last follower may have died before it released this one
                if head.number > series.floor:
                    before = await shared.blocking(partial(shared.archive.cut, series.id, head.number - 1))
                    await self.pins.release(before.snapshot)
        if not self._is_checked:
            await self.check()
            self._is_checked = True
        shared.latest_ms = max(shared.latest_ms, self.known_ms())
        self._number, self._contested = last + 1, True

    async def _require_head(self) -> None:
        series = await self._shared.blocking(partial(self._shared.archive.series, self.keyspace.series))
        if series.last >= self._number:
            self._number = 0
            raise Overtaken

    def _is_continuous(self) -> bool:
        return self.head is not None and not self._broken

    def known_ms(self) -> int:
        """The last time at which the keyspace is known to have equalled `head`."""
        if self.head is None:
            return 0
        number, until_ms = self._shared.unchanged.get(self.keyspace.series, (0, 0))
        return max(self.head.time_ms, until_ms if number == self.head.number else 0)

    # -- one cut

    async def _is_idle(self) -> bool:
        assert self.head is not None
        begun, time_ms = self._loop.time(), self._shared.label()
        if await self._shared.cluster.changed(self.keyspace.name, self.head.snapshot):
            return False
        self.current_at = begun
        self._shared.unchanged[self.keyspace.series] = self.head.number, time_ms
        is_recent = time_ms - self.head.time_ms < self._shared.refresh_ms
        return is_recent and self.keyspace == self.head.keyspace and not self.needs_base

    async def _cut(self) -> None:
        shared, keyspace = self._shared, self.keyspace
        await shared.blocking(shared.require_present)
        reason = self.needs_base
        parent = None if reason else self.head
        begun, elapsed_ms = self._loop.time(), self._elapsed_ms()
        snapshot = await self.pins.take(NEW_PIN_TTL_MS)
        taken, time_ms = self._loop.time(), shared.label(after=self.known_ms())
        attempt = Attempt(keyspace.series, self._number, SnapshotToken.decode(snapshot).pin.hex())
        try:
            new = SnapshotToken.decode(snapshot, keyspace.origin)  # the name may have been reused
            if self.head and self.head.snapshot and (lost := lost_writes(snapshot, self.head)):
                raise Behind(lost, keyspace.period)
            requests = list(requests_for(keyspace, new, SnapshotToken.decode(parent.snapshot) if parent else None))
            if parent is None:
                logger.info("%s: reading a base", keyspace.name)
                requests = busiest_first(requests)
            with nullcontext(_ignore) if parent else shared.progress() as advance:
                pieces = await shared.fetcher.fetch(requests, attempt.new_name, advance)
            read_ms = int((self._loop.time() - begun) * 1_000) + 1
            await self.pins.renew(snapshot)
        except BaseException:
            await self._discard(snapshot, attempt)
            raise
        cut = self._manifest(
            kind="increment" if parent else "base",
            base=parent.base if parent else self._number,
            time_ms=time_ms,
            snapshot=snapshot,
            elapsed_ms=elapsed_ms,
            read_ms=read_ms,
            pieces=pieces,
            reason=reason if parent else self.needs_base,
        )
        self._draft = _Draft(cut, attempt, begun, taken)
        await self._publish(self._draft)

    def _elapsed_ms(self) -> int:
        if self._head_taken is not None:
            return int((self._loop.time() - self._head_taken) * 1_000)
        return max(0, self._shared.now_ms() - self.head.time_ms) if self.head else 0

    def _gap_from_ms(self) -> int | None:
        if self.loss is not None:
            return min(self.loss.intact_ms, self.known_ms())
        return self.known_ms() if self._broken else None

    def _manifest(self, **fields: Any) -> Cut:
        gap_from_ms = None if fields["kind"] == "increment" else self._gap_from_ms()
        unseen = self._shared.unseen_from_ms(self.known_ms(), fields["time_ms"]) if gap_from_ms is None else None
        cut = Cut(
            format=cuts.NEWEST_FORMAT if self.keyspace.period else cuts.SHARED_FORMAT,
            archive=self._shared.archive.id,
            number=self._number,
            previous=self.head.checksum if self.head else "",
            keyspace=self.keyspace,
            gap_from_ms=gap_from_ms,
            unseen_from_ms=unseen,
            **fields,
        )
        assert not cuts.problem_of(cut), cuts.problem_of(cut)
        return cuts.sealed(cut)

    async def _publish(self, draft: _Draft) -> None:
        """After a StoreError the draft stays, and the next step repeats this."""
        shared, cut, series = self._shared, draft.cut, self.keyspace.series
        is_stored = await shared.blocking(partial(self._store, cut))
        self._draft = None
        if not is_stored:
            self._number = 0
            await self._discard(cut.snapshot, draft.attempt)
            raise Overtaken
        old, self.head, self._number = self.head, cut, cut.number + 1
        self._head_taken, self.current_at = draft.taken, draft.begun
        shared.unchanged[series] = cut.number, cut.time_ms
        self.pin_lost.clear()
        if cut.kind == "end":
            del shared.unchanged[series]
        if cut.kind == "increment":
            self.added_bytes += cut.size
            self.added_pieces += len(cut.pieces)
        else:
            self._broken, self.added_bytes, self.added_pieces = "", 0, 0
        what = cut.reason if cut.kind == "end" else f"keys={cut.records} bytes={cut.file_bytes}"
        logger.info(
            "%s: stored %s %d of %s: %s", self.keyspace.name, cut.kind, cut.number, format_ms(cut.time_ms), what
        )
        if old is not None:
            await self.pins.release(old.snapshot)
        if self._contested and cut.snapshot:
            await self._release_attempts(cut)

    def _store(self, cut: Cut) -> bool:
        """Blocks. Returns False if the number is taken, passed or pruned, or its pieces or predecessor have changed."""
        archive, series = self._shared.archive, cut.keyspace.series
        self._shared.require_present()
        stored = archive.store.list(*cuts.piece_range(series, range(cut.number, cut.number + 1))) if cut.pieces else []
        if not {piece.file for piece in cut.pieces} <= set(stored):
            return False
        name = cuts.cut_name(series, cut.number)
        later = filter(cuts.is_own, archive.store.list(f"cuts/{series}/", name))
        if next(later, name) != name:  # it is free only because it was lost
            return False
        with suppress(BackupDamaged, KeyMismatch):  # the number before it may have been lost, and then taken again
            if cut.number > 1 and archive.cut(series, cut.number - 1).checksum != cut.previous:
                return False
        try:
            put(archive.store, name, cuts.encode(cut))
        except AlreadyExists:
            return False
        self._shared.require_present()
        return archive.floor(series) <= cut.number  # pruning frees old numbers, but it raises the floor first

    async def _release_attempts(self, cut: Cut) -> None:
        """Release the pins of other attempts at this manifest. That is safe only now that none of them can succeed."""
        own, store = SnapshotToken.decode(cut.snapshot), self._shared.archive.store
        with suppress(StoreError):
            names = await self._shared.blocking(partial(store.list, f"pieces/{cut.keyspace.series}/{cut.number:012}-"))
            for attempt in sorted({match["attempt"] for match in map(cuts.PIECE.fullmatch, names) if match}):
                if (
                    len(attempt) == 2 * len(own.pin)
                    and attempt != own.pin.hex()
                    and not attempt.startswith(cuts.MERGED)
                ):
                    await self.pins.release(own._replace(pin=bytes.fromhex(attempt)).encode())
        self._contested = False

    async def _discard(self, snapshot: str, attempt: Attempt) -> None:
        """Best effort: the pin expires, and pruning removes the pieces."""
        self._contested = True
        with suppress(TimeoutError, StoreError):
            async with asyncio.timeout(CLEANUP_SECONDS):
                await self.pins.release(snapshot)
                await self._shared.blocking(partial(attempt.discard, self._shared.archive.store))

    def _on_pin_lost(self, snapshot: str) -> None:
        """The next read finds the gap."""
        if self.head is not None and snapshot == self.head.snapshot:
            self.pin_lost.set()


def _ignore(_keys: int, _size: int) -> None:
    return

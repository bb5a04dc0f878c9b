"""Runs production followers on one bucket, and harms them and its files. archive_reader.py reads what they store.

Invariant: a killed follower reaches neither the cluster nor the bucket, so its cleanup has no effect.
Invariant: each snapshot is scanned before a follower can release it.
"""

import asyncio
import random
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from typing import Any

from jepsen.workloads.archive_reader import Reader
from jepsen.workloads.failing_bucket import FailingBucket, damage_a_file
from jepsen.workloads.other_cluster import OtherCluster
from kvstore.backup_format.frames import BackupDamaged, Frame
from kvstore.backups.archive import merge
from kvstore.backups.archive.catalog import NotRestorable
from kvstore.backups.archive.claim import STEP_BACK_MS_MAX, Superseded
from kvstore.backups.archive.cluster import Survey
from kvstore.backups.archive.cuts import HISTORIES
from kvstore.backups.archive.follower import Follower
from kvstore.backups.archive.guest import Guest
from kvstore.backups.archive.histories import adopted_id, history_at
from kvstore.backups.archive.ownership import ForeignArchive, Refused
from kvstore.backups.archive.setup import Options, Setup
from kvstore.backups.archive.view import ArchiveView
from kvstore.backups.archive.writer import Writer
from kvstore.backups.backup.fetch import PieceRequest
from kvstore.backups.backup.store import StoreError
from kvstore.backups.cluster.rest_cluster import RestCluster
from kvstore.base.errors import KVError, Unavailable
from kvstore.base.ids import DEFAULT_KEYSPACE_NAME
from kvstore.remote.rest import Rest

RETAIN_SECONDS = (3.0, 3_600.0)
INCREMENTS_MAX = (3, 12)
DAMAGED_FILES_MAX = (0, 1, 4)  # runs without damage are checked more strictly
PRUNE_SECONDS = 1.0
BUCKET_SECONDS_MAX = 0.01  # the latency of a call
HARM_SECONDS = (0.2, 1.5)  # how long a follower stalls, or the bucket fails
LAST_CUT_SECONDS = 4.0
YEAR_MS = 365 * 86_400_000
CLOCK_OFFSETS_MS = (0, -1_000, 1_000, -YEAR_MS, YEAR_MS)
CALLS_BEFORE_KILL_MAX = 12
PAUSE_SECONDS = 0.2


class Followers:
    def __init__(
        self,
        rng: random.Random,
        clock: Callable[[], float],
        reader: Reader,
        new_rest: Callable[[], Rest],
        interval: float,
    ) -> None:
        self.rng = rng
        self.clock = clock
        self.reader = reader
        self.new_rest = new_rest
        self.options = Options(
            interval=interval,
            retain=rng.choice(RETAIN_SECONDS),
            only=(DEFAULT_KEYSPACE_NAME,),
            increments_max=rng.choice(INCREMENTS_MAX),
            prune_seconds=PRUNE_SECONDS,
        )
        self.counts: Counter[str] = Counter()  # of the outcomes that a run may lack
        self.has_rivals = False  # whether two have run at once
        self.has_altered_piece = False  # a running follower looks for those only daily
        self._damaged_max = rng.choice(DAMAGED_FILES_MAX)
        self._followers: list[_Following] = []
        self._visitors: list[_Process] = []  # they end by themselves
        self._failing = 0.0, 0.0  # until when, and the share of calls

    async def run(self) -> None:
        """Keep a follower running, until cancelled."""
        try:
            while True:
                if all(one.task.done() for one in self._followers):
                    self._followers.append(_Following(self))
                await asyncio.sleep(PAUSE_SECONDS)
        finally:
            processes = [*self._followers, *self._visitors]
            for process in processes:
                process.kill()
            await asyncio.wait([one.task for one in processes])
            self.reader.stop_scanning()

    # -- requests; `marker` is a key that was just written

    def request_cut(self, marker: str) -> None:
        self._visitors.append(_Guest(self, marker))

    def terminate(self, marker: str) -> None:
        """SIGTERM: the follower takes a last cut."""
        if not (stop := self._followers[-1].stop).done():
            stop.set_result(marker)

    # -- faults

    async def kill(self) -> None:
        self._followers[-1].calls_left = self.rng.randint(0, CALLS_BEFORE_KILL_MAX)

    async def second(self) -> None:
        """Add a second follower. The first may stall in a bucket call, then resume as if it still owned the archive."""
        self._followers[-1].stall_seconds = self.rng.choice((0.0, self.rng.uniform(*HARM_SECONDS)))
        self.has_rivals = True
        self._followers.append(_Following(self))

    async def jump_clock(self) -> None:
        self._followers[-1].offset_ms = self.rng.choice(CLOCK_OFFSETS_MS)

    async def replace_cluster(self) -> None:
        """The follower's addresses now lead to an empty cluster. Its successor reaches the original again."""
        follower = self._followers[-1]
        follower.replacement = follower.replacement or OtherCluster(self.rng, [], follower.wall_ms)

    async def intrude(self) -> None:
        self._visitors.append(_Intruder(self))

    async def fail_bucket(self) -> None:
        self._failing = self.clock() + self.rng.uniform(*HARM_SECONDS), self.rng.choice((0.1, 0.3, 1.0))

    async def damage(self) -> None:
        reader = self.reader
        if len(reader.damaged) < self._damaged_max:
            reader.damaged.append(name := damage_a_file(reader.store, self.rng, reader.damaged))
            self.has_altered_piece |= name.startswith("pieces/") and name in reader.store.files
            reader.check_listing()  # before the follower reacts

    async def unpin(self) -> None:
        """As if the newest cut's pin had expired."""
        if token := self.reader.newest_token:
            await self.reader.scanned(token)
            async with self.new_rest() as rest, RestCluster(rest) as cluster:
                await cluster.renew(DEFAULT_KEYSPACE_NAME, token, 0)

    def bucket_fails(self) -> bool:
        until, share = self._failing
        return self.clock() < until and self.rng.random() < share

    def heal(self) -> None:
        self._failing = 0.0, 0.0
        for process in self._followers:
            process.calls_left = None
        for visitor in self._visitors:
            visitor.kill()


class _Process:
    """One command, with its own clock and its own view of the bucket. `_work` raises only what is a problem."""

    def __init__(self, owner: Followers) -> None:
        self._owner = owner
        self._reader = owner.reader
        self.dead = False
        self.calls_left: int | None = None  # to the bucket, before it is killed
        self.stall_seconds = 0.0
        self.offset_ms = owner.rng.choice(CLOCK_OFFSETS_MS)
        self.replacement: OtherCluster | None = None
        self.task = asyncio.create_task(self._run())

    def kill(self) -> None:
        self.dead = True
        self.task.cancel()

    async def _run(self) -> None:
        try:
            await self._work()
        except Exception as error:
            if not self.dead:
                self._reader.problems.append(f"a follower exited: {error!r}")

    async def _work(self) -> None:
        raise NotImplementedError

    def _setup(self, cluster: OtherCluster | _ObservedCluster, options: Options) -> Setup:
        bucket = FailingBucket(self._reader.store, self._bucket_fails, self._on_change)
        rng = random.Random(self._owner.rng.random())
        return Setup(cluster, bucket, options, self, rng, self._blocking)

    def _on_change(self, name: str) -> None:
        if name in self._reader.store.files:
            self._reader.on_commit(name)

    def _bucket_fails(self) -> bool:
        if self.calls_left is not None and not self.dead:
            self.calls_left -= 1
            if self.calls_left < 0:
                self.kill()
        return self.dead or self._owner.bucket_fails()

    async def _blocking[T](self, call: Callable[[], T], /) -> T:
        stall, self.stall_seconds = self.stall_seconds, 0.0
        await asyncio.sleep(stall + self._owner.rng.uniform(0, BUCKET_SECONDS_MAX))
        return call()

    async def _on_request(self, writer: Writer, work: Awaitable[object], marker: str, known_damage: int) -> None:
        """The request may fail. If not, it vouches for the newest cut, despite the first `known_damage` files."""
        sent = self._owner.clock()
        with suppress(KVError, StoreError, BackupDamaged, TimeoutError):
            await work
            excused = len(self._reader.damaged) > known_damage
            self._reader.on_request_done(marker, sent, writer.caught_up_ms, excused=excused)

    def wall_ms(self) -> int:
        return 1_700_000_000_000 + self.boot_ms() + self.offset_ms

    def boot_ms(self) -> int:
        return int(self.perf() * 1_000)

    def perf(self) -> float:
        return self._owner.clock()


class _Following(_Process):
    """`kvctl archive follow`, until it is killed, stopped, superseded or refused."""

    def __init__(self, owner: Followers) -> None:
        super().__init__(owner)
        self.stop: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    async def _work(self) -> None:
        owner = self._owner
        try:
            async with owner.new_rest() as rest, _ObservedCluster(rest, self._reader, self) as cluster:
                await self._follow(Follower(self._setup(cluster, owner.options)))
        except Superseded:
            if not owner.has_rivals:
                raise
        except ForeignArchive:
            if self.replacement is None:
                raise
            owner.counts["refused"] += 1

    async def _follow(self, follower: Follower) -> None:
        running = asyncio.create_task(follower.run())
        try:
            awaited: list[asyncio.Future[Any]] = [running, self.stop]
            await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
        finally:
            running.cancel()
            await asyncio.wait([running])
            if not running.cancelled():
                running.result()
        if follower.is_started:
            last_cut = asyncio.wait_for(self._last_cut(follower), LAST_CUT_SECONDS)
            await self._on_request(follower, last_cut, self.stop.result(), 0)

    async def _last_cut(self, follower: Follower) -> None:
        await follower.catch_up()
        await follower.repair()


class _Guest(_Process):
    """`kvctl archive cut`."""

    def __init__(self, owner: Followers, marker: str) -> None:
        super().__init__(owner)
        self._marker = marker

    async def _work(self) -> None:
        async with self._owner.new_rest() as rest, _ObservedCluster(rest, self._reader, self) as cluster:
            guest = Guest(self._setup(cluster, Options()))
            work = guest.cut(base=self._owner.rng.random() < 0.25)
            try:
                await self._on_request(guest, work, self._marker, len(self._reader.damaged))
            except Refused as error:  # it vouches for no time if the clock went far back meanwhile
                if type(error) is not Refused or self._reader.jumped_ms < STEP_BACK_MS_MAX:
                    raise


class _Intruder(_Process):
    """The follower of a staging cluster or of an empty replacement. Its retention would expire every cut."""

    def __init__(self, owner: Followers) -> None:
        super().__init__(owner)
        self._cluster = OtherCluster(owner.rng, owner.rng.choice(([], [b"archive/staging"])), self.wall_ms)
        self._adopts = owner.rng.random() < 0.5
        self._history = adopted_id(self._cluster.keyspace.cluster, ())

    def _on_change(self, name: str) -> None:
        if not (self._adopts and name.startswith(f"{HISTORIES}{self._history}/")):
            self._reader.problems.append(f"the follower of another cluster changed {name}")

    async def _work(self) -> None:
        options = Options(interval=self._owner.options.interval, retain=0.001, adopt=self._adopts)
        follower = Follower(self._setup(self._cluster, options))
        try:
            await follower.start()
            await follower.catch_up()
            await follower.history.maintain()
            self._require_own_keys()
            self._owner.counts["adopted"] += 1
        except StoreError:
            pass
        except (Refused, BackupDamaged, NotRestorable) as error:
            if isinstance(error, ForeignArchive) and not self._adopts:
                self._owner.counts["refused"] += 1
            elif not self._reader.damaged:
                raise

    def _require_own_keys(self) -> None:
        archive = ArchiveView(history_at(self._reader.store, self._history))
        keys = [row.key for row in merge.records(archive, archive.resolve(DEFAULT_KEYSPACE_NAME))]
        if keys != self._cluster.keys:
            self._reader.problems.append(f"an adopted history restores {keys}, not {self._cluster.keys}")


class _ObservedCluster(RestCluster):
    """Reports snapshots and times to the reader, and leads to the process's replacement once it has one."""

    def __init__(self, rest: Rest, reader: Reader, process: _Process) -> None:
        super().__init__(rest)
        self._observer = reader
        self._process = process

    def _require_life(self) -> None:
        if self._process.dead:
            raise Unavailable("the follower was killed")

    def _note_time(self, time_ms: int | None) -> None:
        assert time_ms is not None
        self._observer.on_time(time_ms)
        super()._note_time(time_ms)

    async def survey(self) -> Survey:
        other = self._process.replacement
        return await (other.survey if other else super().survey)()

    async def take(self, keyspace: str, ttl_ms: int) -> str:
        self._require_life()
        if self._process.replacement:
            return await self._process.replacement.take(keyspace, ttl_ms)
        sent = self._process.perf()
        self._observer.on_taken(token := await super().take(keyspace, ttl_ms), sent)
        return token

    async def renew(self, keyspace: str, snapshot: str, ttl_ms: int) -> None:
        self._require_life()
        if not ttl_ms:
            await self._observer.scanned(snapshot)
        other = self._process.replacement
        await (other.renew if other else super().renew)(keyspace, snapshot, ttl_ms)

    async def changed(self, keyspace: str, snapshot: str) -> bool:
        other = self._process.replacement
        return await (other.changed if other else super().changed)(keyspace, snapshot)

    def read(self, request: PieceRequest) -> AsyncGenerator[Frame]:
        other = self._process.replacement
        return (other.read if other else super().read)(request)

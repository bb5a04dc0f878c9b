"""Runs production followers on one bucket, harms them, and reads every cut that they store.

A cut is read through the production merge when its manifest appears, and again at the end unless it was pruned.

Invariant: a killed follower reaches neither the cluster nor the bucket, so its cleanup has no effect.
Invariant: each snapshot is scanned before a follower can release it.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TypeVar

from jepsen.workloads.archive_check import Cut, Row
from jepsen.workloads.failing_bucket import FailingBucket
from kvstore.archive import cuts, merge
from kvstore.archive.catalog import Archive, NotRestorable
from kvstore.archive.follower import Follower, Options
from kvstore.archive.ownership import Superseded
from kvstore.archive.verify import verify
from kvstore.backup.frames import BackupDamaged
from kvstore.backup.store import MemoryStore
from kvstore.base.errors import Compacted, KVError, Unavailable
from kvstore.base.ids import DEFAULT_KEYSPACE_NAME
from kvstore.cli.backups.archive_cluster import RestCluster
from kvstore.cli.rest import Rest
from kvstore.client import Client
from kvstore.client.snapshot import Pages
from kvstore.operations.snapshots import SnapshotToken

T = TypeVar("T")

START, END = b"archive/", b"archive0"
RETAIN_SECONDS = (3.0, 3_600.0)
INCREMENTS_MAX = (3, 12)
PRUNE_SECONDS = 1.0
BUCKET_SECONDS_MAX = 0.01  # the latency of a call
HARM_SECONDS = (0.2, 1.5)  # how long a follower stalls, or the bucket fails
CALLS_BEFORE_KILL_MAX = 12
PAUSE_SECONDS = 0.2


class Followers:
    def __init__(
        self,
        rng: random.Random,
        clock: Callable[[], float],
        client: Client,
        new_rest: Callable[[], Rest],
        interval: float,
    ) -> None:
        self.rng = rng
        self.clock = clock
        self.cuts: list[Cut] = []  # as they were stored
        self.problems: list[str] = []
        self.store = MemoryStore()
        self.new_rest = new_rest
        self.options = Options(
            interval=interval,
            retain=rng.choice(RETAIN_SECONDS),
            only=(DEFAULT_KEYSPACE_NAME,),
            increments_max=rng.choice(INCREMENTS_MAX),
            prune_seconds=PRUNE_SECONDS,
        )
        self._client = client
        self._processes: list[_Process] = []
        self._taken: dict[str, tuple[float, float, asyncio.Task[list[Row] | None]]] = {}  # by snapshot token
        self._read: list[tuple[Cut, str]] = []  # with its token
        self._failing = 0.0, 0.0  # until when, and the share of calls
        self.has_rivals = False  # whether two have run at once

    async def run(self) -> None:
        """Keep a follower running, until cancelled."""
        try:
            while True:
                if all(one.task.done() for one in self._processes):
                    self._processes.append(_Process(self))
                await asyncio.sleep(PAUSE_SECONDS)
        finally:
            for process in self._processes:
                process.kill()
            await asyncio.wait([one.task for one in self._processes])
            for _, _, scan in self._taken.values():
                scan.cancel()

    # -- faults

    async def kill(self) -> None:
        self._processes[-1].calls_left = self.rng.randint(0, CALLS_BEFORE_KILL_MAX)

    async def second(self) -> None:
        """The first follower stalls in a call to the bucket, and later goes on as if it still owned the archive."""
        self._processes[-1].stall_seconds = self.rng.choice((0.0, self.rng.uniform(*HARM_SECONDS)))
        self.has_rivals = True
        self._processes.append(_Process(self))

    async def fail_bucket(self) -> None:
        self._failing = self.clock() + self.rng.uniform(*HARM_SECONDS), self.rng.choice((0.1, 0.3, 1.0))

    async def unpin(self) -> None:
        """As if the newest cut's pin had expired."""
        if self._read:
            token = self._read[-1][1]
            await self.scanned(token)
            async with self.new_rest() as rest, RestCluster(rest) as cluster:
                await cluster.renew(DEFAULT_KEYSPACE_NAME, token, 0)

    def bucket_fails(self) -> bool:
        until, share = self._failing
        return self.clock() < until and self.rng.random() < share

    def heal(self) -> None:
        self._failing = 0.0, 0.0
        for process in self._processes:
            process.calls_left = None

    # -- snapshots

    def on_taken(self, token: str, sent: float) -> None:
        self._taken[token] = sent, self.clock(), asyncio.create_task(self._scan(token))

    async def scanned(self, token: str) -> None:
        if token in self._taken:
            await asyncio.wait([self._taken[token][2]])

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
        if found and name.startswith(("cuts/", "bases/")) and found["series"] != cuts.CLUSTER:
            cut = self._read_cut(found["series"], int(found["number"]))
            if cut is not None and name.startswith("cuts/"):
                self.cuts.append(cut)

    def _read_cut(self, series_id: str, number: int) -> Cut | None:
        archive = Archive(self.store)
        with self._reporting(f"cut {number}"):
            if number < (series := archive.series(series_id)).floor:  # a superseded follower may write there
                return None
            chain = archive.chain(series, number)
            rows = []
            for key, record, ttl_ms, lease in merge.records(archive, chain, START, END):
                revisions = record.mod_revision, record.create_revision, record.version
                rows.append(Row(key.decode(), record.value.decode(), *revisions, ttl_ms > 0, lease))
            leases = sorted(one.id for one in merge.leases(archive, chain))
            sent, received, _ = self._taken[chain[-1].snapshot]
            cut = Cut(number, chain[-1].kind, sent, received, rows, leases, None)
            if (cut, chain[-1].snapshot) not in self._read:
                self._read.append((cut, chain[-1].snapshot))
            return cut
        return None

    @contextmanager
    def _reporting(self, subject: str) -> Iterator[None]:
        try:
            yield
        except (BackupDamaged, NotRestorable) as error:
            self.problems.append(f"{subject} cannot be read: {error}")

    async def wait_scanned(self) -> None:
        for token in list(self._taken):
            await self.scanned(token)

    def finish(self) -> list[Cut]:
        """Check the whole archive once `run` has ended, and return every different reading of a cut."""
        archive = Archive(self.store)
        with self._reporting("the archive"):
            self.problems += verify(archive).problems
            for span in archive.spans():
                for number in range(span.first, span.last + 1):
                    self._read_cut(span.keyspace.series, number)
        tokens: dict[int, str] = {}
        for cut, token in self._read:
            if tokens.setdefault(cut.number, token) != token:
                self.problems.append(f"the archive forked: two snapshots were stored as cut {cut.number}")
            scan = self._taken[token][2]
            cut.snapshot = scan.result() if scan.done() and not scan.cancelled() else None
        return [cut for cut, _ in self._read]


class _Process:
    """One follower, from its start until it is killed or superseded."""

    def __init__(self, owner: Followers) -> None:
        self._owner = owner
        self.dead = False
        self.calls_left: int | None = None  # to the bucket, before it is killed
        self.stall_seconds = 0.0
        self._skew_ms = owner.rng.choice((0, 0, -1_000, 1_000))
        self.task = asyncio.create_task(self._run())

    def kill(self) -> None:
        self.dead = True
        self.task.cancel()

    async def _run(self) -> None:
        owner = self._owner
        bucket = FailingBucket(owner.store, self._bucket_fails, owner.on_commit)
        rng = random.Random(owner.rng.random())
        try:
            async with owner.new_rest() as rest, _ObservedCluster(rest, owner, self) as cluster:
                await Follower(cluster, bucket, owner.options, clock=self, rng=rng, blocking=self._blocking).run()
        except Exception as error:
            if not self.dead and not (isinstance(error, Superseded) and owner.has_rivals):
                owner.problems.append(f"a follower exited: {error!r}")

    def _bucket_fails(self) -> bool:
        if self.calls_left is not None and not self.dead:
            self.calls_left -= 1
            if self.calls_left < 0:
                self.kill()
        return self.dead or self._owner.bucket_fails()

    async def _blocking(self, call: Callable[[], T], /) -> T:
        stall, self.stall_seconds = self.stall_seconds, 0.0
        await asyncio.sleep(stall + self._owner.rng.uniform(0, BUCKET_SECONDS_MAX))
        return call()

    def wall_ms(self) -> int:
        return 1_700_000_000_000 + self.boot_ms() + self._skew_ms

    def boot_ms(self) -> int:
        return int(self.perf() * 1_000)

    def perf(self) -> float:
        return self._owner.clock()


class _ObservedCluster(RestCluster):
    def __init__(self, rest: Rest, owner: Followers, process: _Process) -> None:
        super().__init__(rest)
        self._owner = owner
        self._process = process

    def _require_life(self) -> None:
        if self._process.dead:
            raise Unavailable("the follower was killed")

    async def take(self, keyspace: str, ttl_ms: int) -> str:
        self._require_life()
        sent = self._owner.clock()
        self._owner.on_taken(token := await super().take(keyspace, ttl_ms), sent)
        return token

    async def renew(self, keyspace: str, snapshot: str, ttl_ms: int) -> None:
        self._require_life()
        if not ttl_ms:
            await self._owner.scanned(snapshot)
        await super().renew(keyspace, snapshot, ttl_ms)

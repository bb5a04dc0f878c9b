"""A cluster in memory with two shards per keyspace, a store that fails on request, and followers in virtual time."""

import asyncio
import functools
import itertools
import random
import zlib
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

from msgspec.structs import replace

from jepsen.memory.bucket import MemoryStore
from jepsen.sim.loop import VirtualLoop
from kvstore.backup_format.frames import FORMAT, INCREMENT_FORMAT
from kvstore.backups.archive import merge
from kvstore.backups.archive.catalog import Archive
from kvstore.backups.archive.cluster import Descent, SiteView, Survey
from kvstore.backups.archive.cuts import KeyspaceInfo
from kvstore.backups.archive.follower import Follower
from kvstore.backups.archive.guest import Guest
from kvstore.backups.archive.setup import Options, Setup
from kvstore.backups.archive.verify import verify
from kvstore.backups.backup.piece_files import write_piece
from kvstore.backups.backup.store import EncryptedStore, StoreError
from kvstore.base.errors import Compacted, NotFound
from kvstore.base.policy_document import PolicyDocument
from kvstore.base.position import Position
from kvstore.base.shards import keyspace_range
from kvstore.operations.snapshots import SnapshotToken
from kvstore.storage.keys import DATA
from kvstore.storage.protocol import Record
from kvstore.storage.records import encode_data
from tests.backups.backup.pieces import NOW_MS, frames_of, header

SPLIT = b"m"


@dataclass
class Keyspace:
    info: KeyspaceInfo
    states: list = field(default_factory=lambda: [{}])  # by revision
    pins: dict = field(default_factory=dict)  # loop time of expiry, by id
    error: Exception | None = None
    read_seconds: float = 0.0

    def put(self, **values):
        """None deletes."""
        state = {**self.states[-1], **{key.encode(): value and value.encode() for key, value in values.items()}}
        self.states.append({key: value for key, value in state.items() if value is not None})

    def live_pins(self):
        return [pin for pin, until in self.pins.items() if until > asyncio.get_running_loop().time()]


class ModelCluster:
    def __init__(self):
        self.id = "first"
        self.restored_from, self.began_ms = [], {}
        self.keyspaces = {}
        self.settings = {}
        self.survey_error = None
        self.is_promoted = self.owes_mark = self.is_closed = self.has_reported = False
        self.role, self.period, self.paired, self.own, self.process = "active", 0, "", (), "one"
        self.hidden = set()
        self.takes = self.reads = self.streams = self.streams_max = 0
        self.numbered = 0

    def create(self, name):
        self.numbered += 1
        info = KeyspaceInfo(cluster=self.id, number=self.numbered, name=name, replication_factor=3, period=self.period)
        self.keyspaces[name] = Keyspace(info)
        return self.keyspaces[name]

    def recover(self, related=True, new_id="second"):
        """A related cluster stands for one that was restored and promoted. Its follower marks the archive."""
        self.restored_from, self.is_promoted = [self.id] if related else [], related
        self.id = new_id
        for keyspace in self.keyspaces.values():
            keyspace.info, keyspace.pins = replace(keyspace.info, cluster=self.id), {}

    def _keyspace(self, name, pin=None):
        if name not in self.keyspaces:
            raise NotFound(name)
        keyspace = self.keyspaces[name]
        if keyspace.error:
            raise keyspace.error
        if pin is not None and pin not in keyspace.live_pins():
            raise Compacted("the pin is lost")
        return keyspace

    async def survey(self):
        if self.survey_error:
            raise self.survey_error
        keyspaces = tuple(one.info for name, one in self.keyspaces.items() if name not in self.hidden)
        return Survey(self.id, keyspaces, 0, self.role, self.period, self.paired, self.is_closed, can_pair=True)

    async def descent(self):
        promoted_ms = max(self.began_ms.values(), default=0) if self.is_promoted else 0
        return Descent(self.restored_from, self.began_ms, self.is_promoted, promoted_ms, self.owes_mark)

    async def site(self):
        return SiteView(
            self.role, self.period, self.is_closed, f"{self.process}-0", self.numbered + 1, len(self.settings)
        )

    async def open(self, ticket):
        self.is_closed = False

    async def pair(self, archive, own, *, was):
        if self.paired in ("", was):
            self.paired, self.own = archive, self.own if own is None else own
        return self.paired == archive

    async def knows_archive(self):
        return self.has_reported

    def time_ms(self):
        return None

    async def configuration(self):
        return dict(self.settings), PolicyDocument()

    async def take(self, name, ttl_ms):
        keyspace = self._keyspace(name)
        self.takes += 1
        pin = self.takes.to_bytes(16, "big")
        keyspace.pins[pin] = asyncio.get_running_loop().time() + ttl_ms / 1_000
        position = Position([(b"", len(keyspace.states) - 1)], b"")
        return SnapshotToken(pin, keyspace.info.origin, position).encode()

    async def renew(self, name, snapshot, ttl_ms):
        pin = SnapshotToken.decode(snapshot).pin
        self._keyspace(name, pin).pins[pin] = asyncio.get_running_loop().time() + ttl_ms / 1_000

    async def changed(self, name, snapshot):
        token = SnapshotToken.decode(snapshot)
        return token.position.at(b"") != len(self._keyspace(name, token.pin).states) - 1

    async def read(self, request):
        self.reads += 1
        self.streams += 1
        self.streams_max = max(self.streams_max, self.streams)
        try:
            await asyncio.sleep(self._keyspace(request.keyspace.name).read_seconds)
        finally:
            self.streams -= 1
        keyspace = self._keyspace(request.keyspace.name, request.pin)
        prefix, end = keyspace_range(keyspace.info.number)
        start, end = prefix + request.start, prefix + SPLIT if request.start < SPLIT else end
        new, old = keyspace.states[request.revision], {} if request.since is None else keyspace.states[request.since]
        rows = [
            (stored, encode_data(stored, Record(new[key], 1, 1, 1)) if key in new else b"", 0, 0)
            for key in sorted({*new, *old})
            if start <= prefix + key < end and new.get(key) != old.get(key)
            for stored in [DATA + prefix + key]
        ]
        head = replace(header(), cluster=self.id, keyspace=keyspace.info.number, start=start, end=end)
        kind = FORMAT if request.since is None else INCREMENT_FORMAT
        scratch = MemoryStore()
        write_piece(scratch, "piece", replace(head, format=kind, revision=request.revision, since=request.since), rows)
        for frame in frames_of(scratch.files["piece"]):
            yield frame


class Killed(BaseException):
    pass


class FailingStore(MemoryStore):
    """`before` and `after` are called with the name of each file that is created or deleted, and may raise."""

    def __init__(self):
        super().__init__()
        self.before = self.after = lambda name: None

    def _create(self, name, data):
        self.before(name)
        super()._create(name, data)
        self.after(name)

    def delete(self, name):
        self.before(name)
        super().delete(name)
        self.after(name)


def failing(prefix, times=10**9):
    left = itertools.count(times, -1)

    def hook(name):
        if name.startswith(prefix) and next(left) > 0:
            raise StoreError("the bucket is down")

    return hook


class World:
    def __init__(self, keys=None, *, cluster="first", seed=0):
        self.cluster, self.store, self.keys = ModelCluster(), FailingStore(), keys
        self.cluster.id = cluster
        self.files = EncryptedStore(self.store, keys)
        self.before_call = lambda: None  # of each blocking call
        self.shop = self.cluster.create("shop")
        self.shop.put(a="1", z="1")
        self.skew_ms = 0
        self._seeds = itertools.count(seed)

    @property
    def archive(self):
        return Archive(self.files)

    def wall_ms(self):
        return NOW_MS + self.skew_ms + round(asyncio.get_running_loop().time() * 1_000)

    def follower(self, **options):
        return Follower(self._setup(**options))

    def guest(self, **options):
        return Guest(self._setup(**options))

    def _setup(self, **options):
        async def blocking(call):
            await asyncio.sleep(0)
            self.before_call()
            return call()

        rng = random.Random(next(self._seeds))
        return Setup(self.cluster, self.files, Options(**options), self, rng, blocking)

    async def started(self, **options):
        follower = self.follower(**options)
        await follower.start()
        await follower.step()
        return follower

    async def cut(self, follower, seconds=30, **values):
        """Write, let time pass, and take one round. Returns the time after it."""
        if values:
            self.shop.put(**values)
        await asyncio.sleep(seconds)
        await follower.step()
        await asyncio.sleep(0.1)
        return self.wall_ms()

    def contents(self, time_ms=None, name="shop"):
        rows = merge.records(self.archive, self.archive.resolve(name, time_ms))
        return {row.key.decode(): row.record.value.decode() for row in rows}

    def kinds(self, keyspace=None):
        series = self.archive.series((keyspace or self.shop).info.series)
        return [self.archive.cut(series.id, number).kind for number in series.numbers]

    def check(self):
        """Returns the number of orphaned pieces."""
        report = verify(self.archive)
        assert report.problems == []
        return report.unlisted


@asynccontextmanager
async def running(follower):
    task = asyncio.ensure_future(follower.run())
    try:
        yield task
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


def in_virtual_time(test):
    @functools.wraps(test)
    def run(*arguments, **named):
        loop = VirtualLoop()
        try:
            loop.run_until_complete(test(*arguments, **named))
        finally:
            loop.close()
        assert loop.complaints == []

    return run


def beside(world, cluster, *, restored_from=()):
    """Another cluster that is given the same location."""
    other = World(cluster=cluster, seed=100)
    other.store = other.files = world.store
    other.cluster.takes = zlib.crc32(cluster.encode())  # pins are numbered, and must differ between clusters
    other.cluster.restored_from = list(restored_from)
    other.shop.put(a=cluster)
    return other

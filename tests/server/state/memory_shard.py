"""The real state machine on the in-memory store, without Raft. The fake router and the fake cluster both serve it."""

from collections.abc import Iterator, Mapping, Sequence

import msgspec

from jepsen.memory.stores import MemoryDisk, MemoryStateStore
from kvstore.base.key_ranges import overlap
from kvstore.base.shards import user_bounds
from kvstore.operations import Found, Mutation, ReadOperation, Result
from kvstore.operations.snapshots import MomentTaken, TakeMoment
from kvstore.server.state.apply import STALE_ROUTE
from kvstore.server.state.command import BarMerge, CommitMerge, DecodedWrite, Maintain, PrepareMerge, Split, Write
from kvstore.server.state.history import Settings
from kvstore.server.state.maintenance import RULES_0_4, Activate
from kvstore.server.state.shard import ShardState
from raft.types import ConfState
from tests.server.state.machine import PREFIX, descriptor

TERM = 1
CONF = 1
SETTINGS = Settings(1, history_ms=600_000, history_bytes=64 << 20, long_keys=True)


def memory_store() -> MemoryStateStore:
    """It is never flushed, so it needs no event loop and cannot fail."""
    return MemoryStateStore(MemoryDisk(), loop=None, on_fatal=None)


class Records(Mapping):
    """A live view of the records in a range of user keys. Assignment plants a record without a log entry."""

    def __init__(self, store: MemoryStateStore, start: bytes = b"", end: bytes = b"") -> None:
        self._store = store
        self._range = descriptor(start, end)

    def __getitem__(self, key: bytes) -> Found:
        record = self._store.get(PREFIX + key) if self._range.covers(PREFIX + key) else None
        if record is None:
            raise KeyError(key)
        return record

    def __setitem__(self, key: bytes, record: Found) -> None:
        self._store.put(PREFIX + key, record)

    def __iter__(self) -> Iterator[bytes]:
        pairs, more = self._store.scan(self._range.start, self._range.end, limit=100_000, bytes_max=1 << 40)
        assert not more
        return (key.removeprefix(PREFIX) for key, _ in pairs)

    def __len__(self) -> int:
        return sum(1 for _ in self)


class MemoryShard:
    """A shard of keyspace 1 that applies each command at once. Shards that will merge must share their store."""

    def __init__(self, store: MemoryStateStore, state: ShardState) -> None:
        self.store = store
        self.state = state
        self.id = state.group

    @classmethod
    def create(cls, store: MemoryStateStore, shard: int, start: bytes, end: bytes):
        described = msgspec.structs.replace(descriptor(start, end), id=shard)
        state = ShardState.create(
            shard, described, ConfState((1,)), applied_index=1, applied_term=TERM, stamp=0, store=store
        )
        created = cls(store, state)
        created.apply(Maintain.of(described.version, [Activate(SETTINGS, RULES_0_4)]), [], stamp=0)
        return created

    @property
    def start(self) -> bytes:
        return user_bounds(self.state.descriptor)[0]

    @property
    def end(self) -> bytes:
        return user_bounds(self.state.descriptor)[1]

    @property
    def version(self) -> int:
        return self.state.descriptor.version

    @property
    def data(self) -> Records:
        return Records(self.store, self.start, self.end)

    def covers(self, key: bytes) -> bool:
        return self.state.descriptor.covers(PREFIX + key)

    def apply(self, write: Write, operations: list[Mutation], *, stamp: int) -> list[Result]:
        (results,) = self.state.apply_entry(*self._next_entry(stamp), [DecodedWrite(write, operations)])
        return results

    def read(self, operations: Sequence[ReadOperation]) -> list[Result]:
        results = self.state.read(self.version, operations)
        return [STALE_ROUTE] * len(operations) if results is None else results

    def split(self, at: bytes, child: int):
        """Keep the left half and return the right one."""
        right = self.state.apply_split(*self._next_entry(), Split(self.version, CONF, PREFIX + at, child, 0))
        assert isinstance(right, ShardState), right
        return type(self)(self.store, right)

    def merge(self, right: MemoryShard) -> None:
        prepare = PrepareMerge(right.version, CONF, self.id, self.state.descriptor.start, self.version, CONF)
        refused = right.state.apply_prepare_merge(*right._next_entry(), prepare)
        assert refused is None, refused
        commit = CommitMerge(self.version, CONF, right.state.descriptor, right.state.applied_index, TERM)
        refused = self.state.apply_commit_merge(*self._next_entry(), commit, right.state)
        assert refused is None, refused

    def raise_version(self) -> None:
        """Make the shard's routes stale without changing its range, as an aborted merge does."""
        refused = self.state.apply_bar_merge(*self._next_entry(), BarMerge(self.version, CONF))
        assert refused is None, refused

    def _next_entry(self, stamp: int = 0) -> tuple[int, int, int]:
        return self.state.applied_index + 1, TERM, stamp


def moment_of(shards, request: TakeMoment) -> MomentTaken:
    """What a node's service would find. These shards apply nothing meanwhile."""
    parts = [(overlap(one.start, one.end, request.start, request.end), one.state.revision) for one in shards]
    return MomentTaken(sorted([(bounds[0], revision) for bounds, revision in parts if bounds]), True)

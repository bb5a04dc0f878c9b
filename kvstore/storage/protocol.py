"""What the rest of the store asks of its disk. LMDB (`log_store`, `state_store`) and memory (`memory`) fulfil it.

All methods are called on the loop's thread and return at once; work that waits for the disk is queued for the
store's own thread, and its `done` runs on the loop. Queued work is done in the order of its submission.

Invariant: `done` of a log submission runs only after all of it, and all submitted before it, is durable (fsync).
Invariant: a failed commit is never retried: `on_fatal` is called once, no `done` runs any more, the process ends.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, final

import msgspec

from kvstore.base.operations import Found
from raft.storage import LogReader
from raft.types import ConfState, Entry, HardState, SnapshotMeta

Done = Callable[[], None]
OnFatal = Callable[[BaseException], None]
DISMANTLE_STEP = 256


def dismantled(held: dict[Any, Any] | list[Any]) -> Iterator[None]:
    """Empty it, a little with each step: for `StateStore.free`."""
    take: Callable[[], object] = held.popitem if isinstance(held, dict) else held.pop
    while held:
        for _ in range(min(DISMANTLE_STEP, len(held))):
            take()
        yield


def nobody_waits() -> None:
    """The `done` of a submission that nobody waits for."""


class NodeIdentity(msgspec.Struct, array_like=True, frozen=True):
    """Who owns the directory (cluster "" = not yet member of one); written at founding or joining and at each start."""

    format_version: int
    node: str  # NodeId
    name: str
    cluster: str = ""
    founders: tuple[tuple[str, str, str], ...] = ()  # (name, node id, HOST:PORT) when founded by --initial-cluster
    boots: int = 0  # starts of a process on this directory; durable before the process says anything to others
    recovered: int = 0  # what `boots` was when `kvctl recover` made the directory a part of this cluster
    cluster_version: str = ""  # the highest that this node has learned; "" = none yet


class ReplicaIdentity(msgspec.Struct, array_like=True, frozen=True):
    """Which replica of a group lives here. Written before the replica's first message.

    `tombstone`: the replica was removed; every message for it or a lower replica id is answered REMOVED.
    `damaged_at`: the log's last index when records were found lost; 0 = sound. A damaged replica neither votes nor
    campaigns until healed.
    `parent`, `born_at`: of a split's child, the parent's group and the index of the split in its log. While the child
    has no flushed state, its log goes on from what the parent's replay of that entry makes anew.
    `absorbed_by`, `absorbed_at`: of a shard that its neighbour has taken in, the neighbour's group and the index of
    that in its log. Until the neighbour's state is flushed at or behind it, a crash lets both live again.
    """

    replica_id: int
    tombstone: bool = False
    damaged_at: int = 0
    parent: int = 0
    born_at: int = 0
    absorbed_by: int = 0
    absorbed_at: int = 0


@dataclass(slots=True)
class LogWrite:
    """What one group wants durable, applied in the order of the fields."""

    group: int
    identity: ReplicaIdentity | None = None
    reset: tuple[int, int] | None = None  # (index, term): drop all entries; the log begins behind index
    entries: Sequence[Entry] = ()  # replace everything at and after entries[0].index
    hard_state: HardState | None = None
    compact_to: int = 0  # drop entries at and below this index (0 = none); its term stays known
    destroy: bool = False  # drop everything but the identity (a tombstone)


class GroupLog(LogReader, Protocol):
    """One group's log. Entries are readable as soon as they are submitted (cached), durable or not."""

    identity: ReplicaIdentity
    conf_state: ConfState  # set by the host from the state store before the Raft core is made

    def set_snapshot(self, snapshot: SnapshotMeta | None) -> None:
        """What `snapshot` answers from now on: the position of the flushed state, which the host can send."""

    def bytes_behind(self, index: int) -> int:
        """About how many bytes of entries lie at and below index: what compaction would free."""


class LogStore(Protocol):
    """The durable logs of all groups of the node, written by one thread, one fsynced transaction at a time."""

    def node_identity(self) -> NodeIdentity | None: ...
    def set_node_identity(self, identity: NodeIdentity) -> None:
        """Blocks until durable; only before the node serves."""

    def groups(self) -> Mapping[int, ReplicaIdentity]:
        """Every group with anything stored, tombstones too."""

    def open_group(self, group: int, *, verify_from: int) -> GroupLog:
        """The group's log (empty for an unknown group). Records from verify_from on are checked (CRC, no gap).

        Where records were lost, the log ends before the first bad one and `identity.damaged_at` is set (persisted).
        """

    def submit(self, writes: Sequence[LogWrite], done: Done) -> None:
        """Queue for the next transaction; an empty `writes` is a barrier. What is handed over is not changed any more.

        A group that is not open yet is opened. A commit index never rises above the last entry (asserted).
        """

    @property
    def queued_bytes(self) -> int: ...
    @property
    def wait_seconds(self) -> float:
        """How long the oldest submission that is not durable has waited; 0 = there is none."""

    def sizes(self) -> Mapping[str, int]:
        """file_bytes, used_bytes, free_bytes, reclaimable_bytes: for metrics; cheap."""

    def close(self) -> None:
        """Finish what is queued, then close. Blocks; no `done` runs any more."""


Record = Found
"""The latest value of a key: the very thing that answers a get, so that nothing is copied from one into the other."""


@final
class BlindPut(msgspec.Struct, gc=False):
    """A put of which nobody has asked yet what it has replaced: to look that up costs more than the put. It becomes a
    record when its key is read or flushed. The fields are the record's if there was none before."""

    value: bytes
    mod_revision: int
    create_revision: int
    version: int

    def on(self, below: Record | None) -> Record:
        if below is None:
            return Record(self.value, self.mod_revision, self.create_revision, self.version)
        return Record(self.value, self.mod_revision, below.create_revision, below.version + self.version)


Held = Record | BlindPut | None
"""What the in-memory table knew of a key before it was changed, for `take_back`: None = that it was deleted."""
ABSENT = Record(b"", 0, 0, 0)
"""A `Held`, by identity: the table knew nothing of the key."""


class ShardImage(msgspec.Struct, frozen=True, array_like=True):
    """Everything about a shard but its data, at one applied index. `meta` is the state machine's own encoding."""

    applied_index: int
    applied_term: int
    conf_state: tuple[tuple[int, ...], tuple[int, ...], tuple[int, ...], tuple[int, ...], bool]
    meta: bytes  # descriptor, revision, stamp, floor, ... (kvstore/state/shard_meta)
    data_bytes: int | None = None  # full keys and values of all flushed records; None: `meta` says it


@dataclass(slots=True)
class ShardChange:
    """What a flush writes of one shard. `sessions` are only those that changed; None = forgotten. By how much the data
    of [start, end) have grown is added to the image's `data_bytes`: only a flush sees what it replaces."""

    image: ShardImage
    sessions: Mapping[bytes, bytes | None] = field(default_factory=dict)
    start: bytes = b""
    end: bytes = b""


@dataclass(frozen=True, slots=True)
class SnapshotHeader:
    """What a snapshot is of; the chunks follow."""

    group: int
    image: ShardImage
    start: bytes
    end: bytes


class SnapshotReader(Protocol):
    """A shard as of one LMDB read transaction. Used by one thread at a time; may be a worker thread."""

    header: SnapshotHeader

    def chunk(self, number: int) -> bytes | None:
        """Chunk `number` (0, 1, ...), about SNAPSHOT_CHUNK_BYTES, with its own checksum; None behind the last.

        Chunks are re-readable (resume after a broken connection) until close.
        """

    def close(self) -> None: ...


class RangeView(Protocol):
    """A key range at one moment, flushed or not."""

    def __iter__(self) -> Iterator[tuple[bytes, Record | None]]:
        """One pass in key order. A recently deleted key yields None, which bounds the work per item.

        Raises DamagedRecord, SnapshotLost.
        """

    def close(self) -> None: ...


class StateStore(Protocol):
    """The data of all shards, keyed by full key without the shard: an in-memory table before LMDB.

    Reads see (active table, frozen table, one LMDB read transaction) as one unit.
    """

    # -- data, loop thread, synchronous
    def get(self, key: bytes) -> Record | None: ...
    def get_many(self, keys: Sequence[bytes]) -> list[Record | None]:
        """As `get`, of each."""

    def put(self, key: bytes, record: Record) -> Held: ...
    def put_blind(self, key: bytes, value: bytes, revision: int) -> Held:
        """Whatever is there: `value`, at `revision`, in the next version. Never waits for the disk."""

    def delete(self, key: bytes) -> Held: ...
    def undo(self, key: bytes, held: Held) -> None:
        """As if the last change of the key, which gave `held`, had never been. Not after a freeze."""

    def scan(
        self, start: bytes, end: bytes, *, limit: int, bytes_max: int, reverse: bool = False
    ) -> tuple[list[tuple[bytes, Record]], bool]:
        """Up to `limit` pairs of [start, end) whose keys and values stay within bytes_max (but at least one);
        and whether more follow. Takes as long as it takes to pass what was deleted lately."""

    def page(
        self, start: bytes, end: bytes, *, limit: int, bytes_max: int, reverse: bool = False
    ) -> tuple[list[tuple[bytes, Record]], bytes | None]:
        """As `scan`, but in bounded time: there may be fewer pairs, or none. And the key up to which (in reverse: down
        to which) that is all; None = all of the range."""

    # -- shards, loop thread
    def shards(self) -> Mapping[int, ShardImage]:
        """The flushed image of every complete shard, as of the open (and of the flushes since)."""

    def sessions(self, group: int) -> Mapping[bytes, bytes]:
        """All flushed sessions of the shard; read once when the shard is loaded."""

    def some_sessions(self, group: int, *, after: bytes, count: int) -> dict[bytes, bytes]:
        """The next `count` of them, or fewer that are large, behind the session `after` (b"" = the first), in order;
        empty = that was all."""

    def create_shard(self, group: int, image: ShardImage, done: Done) -> None:
        """Write a new shard's first image (founding); again after a crash, if need be."""

    # -- flush
    @property
    def table_bytes(self) -> int:
        """Active and frozen tables together."""

    @property
    def table_commands(self) -> int: ...
    @property
    def shares_pages(self) -> bool:
        """Whether the active table has so many keys that, were there more, they would lie on the same pages: a later
        flush writes less."""

    @property
    def flushing(self) -> bool: ...
    def freeze(self) -> None:
        """Make the active table the frozen one, at once, for all shards. Not while flushing."""

    def take_damaged(self) -> list[bytes]:
        """Full keys that flushes were to write over, and whose records were damaged: what was put there can't be
        settled, and the damaged record is still there. Each is told once."""

    def write_frozen(self, changes: Mapping[int, ShardChange], done: Done, *, drop: Sequence[int] = ()) -> None:
        """Write the frozen table and these images in one transaction; then readers move on to it, and `done` runs.

        The caller freezes, collects `changes` in the same step, and calls this once the local log holds all
        that they contain (a log barrier). `changes` are the store's from then on. Those of a shard whose install or
        destruction began after the freeze are left out. `drop`: shards that a merge has ended: image and sessions go.
        """

    # -- snapshots
    def open_snapshot(self, group: int, start: bytes, end: bytes, *, sessions: bool = True) -> SnapshotReader | None:
        """The shard as last flushed; None while it has no flushed image, or for a moment while a flush ends: ask again.

        `start` and `end` are the range that the *flushed* image (`shards()`) names, or for a backup, which has no use
        for the sessions, a part of it.
        """

    def open_view(self, header: SnapshotHeader) -> RangeView:
        """The records of the header's range as they are now."""

    def may_forget(self, start: bytes, end: bytes) -> bool:
        """Whether so few changes of a range wait for a flush that the two calls below may forget them in one step."""

    def install_begin(self, header: SnapshotHeader, done: Done, *, clear_to: bytes = b"") -> None:
        """Forget the shard's tables, mark the range incomplete (fsync), and clear it in bounded steps: up to `clear_to`
        where the shard that was here reached further than the snapshot's."""

    def install_chunk(self, group: int, data: bytes, done: Done) -> None:
        """Raises DamagedRecord at once when the chunk's checksum is wrong."""

    def install_finish(self, header: SnapshotHeader, done: Done, *, drop: Sequence[int] = ()) -> None:
        """The last transaction: the image, and the mark removed. `drop`: shards that this one has absorbed."""

    def destroy_shard(self, group: int, start: bytes, end: bytes, done: Done) -> None:
        """Mark the range dirty, delete in bounded steps, drop image and sessions, remove the mark."""

    def incomplete(self) -> Mapping[int, tuple[bytes, bytes]]:
        """Ranges whose install or destruction has not ended, by group: their data must not be served."""

    def free(self, steps: Iterator[None]) -> None:
        """Go through the steps beside the loop: each gives back a little memory of what the loop has let go of."""

    def sizes(self) -> Mapping[str, int]: ...
    def close(self) -> None:
        """Finish what is queued, then close. Blocks; no `done` runs any more."""

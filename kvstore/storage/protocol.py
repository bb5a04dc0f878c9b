"""The storage interfaces, implemented by `log.store`, `state.store` and `memory`.

Methods are called on the event loop and do not block unless noted. Disk work is queued for the store's thread and runs
in submission order; its `done` callback runs on the loop.

Invariant: a log submission's `done` runs only after it and all earlier submissions are fsynced.
Invariant: a failed commit is never retried: `on_fatal` runs once, no further `done` runs, and the process exits.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import compress, repeat, starmap
from operator import is_
from typing import Any, NamedTuple, Protocol, final

import msgspec

from kvstore.operations import Found
from kvstore.storage.planes import BlockRange
from raft.storage import LogReader
from raft.types import ConfState, Entry, HardState, SnapshotMeta

Done = Callable[[], None]
OnFatal = Callable[[BaseException], None]
DISMANTLE_STEP = 256


def dismantled(held: dict[Any, Any] | list[Any]) -> Iterator[None]:
    """Empty the container in small steps, for `StateStore.free`."""
    take: Callable[[], object] = held.popitem if isinstance(held, dict) else held.pop
    while held:
        list(starmap(take, repeat((), min(DISMANTLE_STEP, len(held)))))  # calls `take` without a loop in Python
        yield


def nobody_waits() -> None:
    """A no-op `done` callback."""


class NodeIdentity(msgspec.Struct, array_like=True, frozen=True):
    """The directory's owner, written at bootstrap, on joining and at each start. `cluster` is empty until it joins."""

    format_version: int
    node: str  # NodeId
    name: str
    cluster: str = ""
    founders: tuple[tuple[str, str, str], ...] = ()  # (name, node id, HOST:PORT) when founded by --initial-cluster
    boots: int = 0  # process starts on this directory; durable before the process contacts any peer
    recovered: int = 0  # value of `boots` when `kvctl recover` assigned the directory to this cluster
    cluster_version: str = ""  # the highest that this node has learned; "" = none yet


class Loss(msgspec.Struct, array_like=True, frozen=True):
    """The entries of [since, until) are applied without this record (server/replica/losses.py)."""

    key: bytes  # full, with its plane
    size: int  # of its value, as far as it is known
    since: int
    until: int = 0  # 0 = the loss has not ended


class ReplicaIdentity(msgspec.Struct, array_like=True, frozen=True):
    """Identifies the local replica of a group. Written before the replica's first message.

    `tombstone`: the replica was removed. Messages for this or a lower replica id are answered with REMOVED.

    `damaged_at`: the log's last index when lost records were detected, or 0. A damaged replica neither votes nor
    campaigns until it has recovered.

    `parent`, `born_at`: for a split's child, the parent group and the index of the split in its log. Until the child is
    flushed, replaying that entry recreates its initial state.

    `absorbed_by`, `absorbed_at`: for a merge source, the target group and the index of the merge in its log. Until the
    target is flushed up to that index, a crash restores both shards.

    `empty_from`: learners with this or a higher id have never been sent a whole snapshot. 0 if any may have been.
    """

    replica_id: int
    tombstone: bool = False
    damaged_at: int = 0
    parent: int = 0
    born_at: int = 0
    absorbed_by: int = 0
    absorbed_at: int = 0
    losses: tuple[Loss, ...] = ()
    empty_from: int = 0


class LogWrite(msgspec.Struct, gc=False):
    """One group's changes to persist, applied in field order."""

    group: int
    identity: ReplicaIdentity | None = None
    reset: tuple[int, int] | None = None  # (index, term): drop all entries and restart the log after index
    entries: Sequence[Entry] = ()  # replace everything at and after entries[0].index
    hard_state: HardState | None = None
    compact_to: int = 0  # drop entries at and below this index (0 = none); its term stays known
    destroy: bool = False  # drop everything but the identity (a tombstone)


class GroupLog(LogReader, Protocol):
    """One group's log. Entries are readable as soon as they are submitted (cached), durable or not."""

    identity: ReplicaIdentity
    conf_state: ConfState  # set by MultiRaft from the state store before the Raft core is made

    def set_snapshot(self, snapshot: SnapshotMeta | None) -> None:
        """Set the value that `snapshot` returns: the position of the flushed state, which MultiRaft can send."""

    def bytes_behind(self, index: int) -> int:
        """Estimate the bytes that compacting up to and including `index` would free."""

    def note_known(self, at_ms: int) -> None:
        """Note that the whole log existed by this time on the boot clock, unless an earlier time is known for that."""

    def known_at(self, index: int) -> int | None:
        """A time by which the log up to `index` existed: a noted one, or one from before this start."""


class LogStore(Protocol):
    """The durable logs of all groups of the node, written by one thread, one fsynced transaction at a time."""

    def node_identity(self) -> NodeIdentity | None: ...
    def set_node_identity(self, identity: NodeIdentity) -> None:
        """Blocks until durable; only before the node serves."""

    def submit_node_identity(self, identity: NodeIdentity) -> None:
        """Does not block. Whatever is submitted later is stored only once the identity is durable."""

    def groups(self) -> Mapping[int, ReplicaIdentity]:
        """Every group with anything stored, tombstones too."""

    def open_group(self, group: int, *, verify_from: int) -> GroupLog:
        """The group's log (empty for an unknown group). Records from verify_from on are checked (CRC, no gap).

        Where records were lost, the log ends before the first bad one and `identity.damaged_at` is set (persisted).
        """

    def submit(self, writes: Sequence[LogWrite], done: Done) -> None:
        """Queue writes for the next commit; an empty sequence is a barrier. Do not modify them afterwards.

        Opens groups as needed. Asserts that a commit index does not rise above the last entry.
        """

    @property
    def damaged_file(self) -> str:
        """The file to blame if `open_group` finds that entries are lost."""

    @property
    def queued_bytes(self) -> int: ...
    @property
    def wait_seconds(self) -> float:
        """How long the oldest submission that is not durable has waited; 0 = there is none."""

    def sizes(self) -> Mapping[str, int]:
        """file_bytes, used_bytes, free_bytes, reclaimable_bytes: for metrics; cheap."""

    def close(self) -> None:
        """Block until queued work is finished, then close. No further `done` runs."""


Record = Found
"""The latest value of a key. This is the result type of a get, so reads need no copy."""


@final
class BlindPut(msgspec.Struct, gc=False):
    """A put whose previous record has not been looked up, because the lookup costs more than the put.

    It is resolved to a Record when the key is read or flushed. Its fields assume that the key did not exist.
    """

    value: bytes
    mod_revision: int
    create_revision: int
    version: int

    def on(self, below: Record | None) -> Record:
        if below is None:
            return Record(self.value, self.mod_revision, self.create_revision, self.version)
        return Record(self.value, self.mod_revision, below.create_revision, below.version + self.version)

    def on_flushed(self, below: Record | None) -> Record:
        """`on`, for a put that a flush may have stored meanwhile, in place of a damaged record."""
        return below if below is not None and below.mod_revision == self.mod_revision else self.on(below)


Held = Record | BlindPut | None
"""A memtable value, also used as the undo record of a change. None is a tombstone."""
ABSENT = Record(b"", 0, 0, 0)
"""Sentinel for a key that is not in the memtable. Compare by identity."""
Known = dict[bytes, Record | None]
"""The current records of some keys, which a write has read and need not look up again. None = no such key."""


def value_bytes(records: Iterable[Held]) -> int:
    return sum([len(one.value) for one in records if one is not None])


def find_each(get: Callable[[bytes], Record | None], keys: Iterable[bytes], bytes_max: int) -> Known:
    """Look keys up one by one. It stops after the one whose value takes the total above `bytes_max`."""
    found: Known = {}
    for key in keys:
        record = found[key] = get(key)
        if record is not None and (bytes_max := bytes_max - len(record.value)) < 0:
            break
    return found


def new_to_table[T](items: Iterable[T], helds: Iterable[Held]) -> Iterator[T]:
    """The items whose change replaced nothing in the memtable."""
    return compress(items, map(is_, helds, repeat(ABSENT)))


class KeyCount(NamedTuple):
    keys: int
    work: int  # in keys examined
    cursor: bytes | None  # where the count ended, unless that is the end of the range


class ShardImage(msgspec.Struct, frozen=True, array_like=True):
    """Everything about a shard but its data, at one applied index. `meta` is the state machine's own encoding."""

    applied_index: int
    applied_term: int
    conf_state: tuple[tuple[int, ...], tuple[int, ...], tuple[int, ...], tuple[int, ...], bool]
    meta: bytes  # descriptor, revision, stamp, floor, ... (kvstore/server/state/shard_meta)
    data_bytes: int | None = None  # size of all flushed keys and values; None = stored in `meta`
    history: tuple[BlockRange, ...] = ()  # the history blocks that the shard needs
    ended_terms: tuple[tuple[int, int], ...] = ()  # the last (index, term) of the latest terms before `applied_term`

    def entry_near(self, index: int) -> tuple[int, int]:
        """The (index, term) of the applied entry that is nearest to `index`, among those whose term is known."""
        ends = (*self.ended_terms, (self.applied_index, self.applied_term))
        index = min(max(index, ends[0][0]), self.applied_index)
        return index, next(term for last, term in ends if last >= index)


@dataclass(slots=True)
class ShardChange:
    """One shard's part of a flush. `sessions` holds only changed sessions; None deletes one.

    The flush adds the growth of [start, end) to the image's `data_bytes`, since only it sees the replaced records.
    """

    image: ShardImage
    sessions: Mapping[bytes, bytes | None] = field(default_factory=dict)
    start: bytes = b""
    end: bytes = b""
    is_only_copy: bool = False  # see `StateStore.take_damaged`


@dataclass(frozen=True, slots=True)
class SnapshotHeader:
    """Describes the snapshot whose chunks follow."""

    group: int
    image: ShardImage
    start: bytes
    end: bytes


class SnapshotReader(Protocol):
    """A shard as of one LMDB read transaction. Used by one thread at a time; may be a worker thread."""

    header: SnapshotHeader

    def chunk(self, number: int) -> bytes | None:
        """Return a checksummed chunk of about SNAPSHOT_CHUNK_BYTES, numbered from 0, or None past the end.

        Chunks can be read again until `close`, to resume an interrupted transfer.
        """

    def records(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, Record]]:
        """Read [start, end), which may lie in a plane, in the same transaction. Raises DamagedRecord, SnapshotLost."""

    def close(self) -> None: ...


class RangeView(Protocol):
    """A key range and its planes at one moment, flushed or not."""

    def __iter__(self) -> Iterator[tuple[bytes, Record | None]]:
        """One pass in key order. A recently deleted key yields None, which bounds the work per item.

        Raises DamagedRecord, SnapshotLost.
        """

    def records(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, Record | None]]:
        """Likewise, for a part of one of the view's ranges."""

    def get(self, key: bytes) -> Record | None:
        """A key in one of the view's ranges. Raises like `records`."""

    def close(self) -> None: ...


class StateStore(Protocol):
    """The data of all shards by full key: a memtable on top of LMDB.

    Reads see the active table, the frozen table and one LMDB read transaction as one consistent view.
    """

    # -- data, loop thread, synchronous
    def get(self, key: bytes) -> Record | None: ...
    def get_many(self, keys: Sequence[bytes]) -> list[Record | None]:
        """Look up each key, as `get` does."""

    def find_many(self, keys: Sequence[bytes], bytes_max: int, known: Known) -> Known:
        """`get` for each key, unless it is `known`. Keys are left out only if the values exceed `bytes_max`."""

    def preload(self, keys: Sequence[bytes]) -> Iterator[None]:
        """Cache the records that a write will replace, in steps of under a millisecond. No result depends on it."""

    def exists(self, key: bytes) -> bool:
        """Whether `get` would find a record, without reading it."""

    def every_key(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[bytes]:
        """The keys of [start, end) for which `get` may find a record or damage. Consume it before the next write."""

    def stored_size(self, key: bytes) -> int | None:
        """The size that a damaged record's value appears to have, or None if the inventory does not list it."""

    def is_unflushed(self, key: bytes) -> bool:
        """Whether a flush will replace the record on disk, and with it any damage that reads of the key meet."""

    def put(self, key: bytes, record: Record) -> Held: ...
    def put_blind(self, key: bytes, value: bytes, revision: int) -> Held:
        """Write the key's next version without reading the previous one from disk."""

    def overwrite(
        self, key: bytes, value: bytes, revision: int, old: Record | None = ABSENT
    ) -> tuple[Record, Record | None, Held]:
        """Write the key's next version. Return it, the previous one (`old`, if known), and the argument for `undo`."""

    def put_many(self, records: Mapping[bytes, Record], olds: Known) -> list[Held]:
        """`put` for each key, in order. `olds` may lack any of them."""

    def delete(self, key: bytes, moved_bytes: int = 0) -> Held:
        """`moved_bytes`: the size of the key's value, if history keeps it. It only affects `frees_pages`."""

    def delete_many(self, olds: Mapping[bytes, Record], *, moved: bool) -> list[Held]:
        """`delete` for each key, in order, given its record. `moved`: history keeps the values."""

    def undo(self, key: bytes, held: Held) -> None:
        """Undo the key's last change, which returned `held`. Not allowed after a freeze."""

    def scan(
        self, start: bytes, end: bytes, *, limit: int, bytes_max: int, reverse: bool = False
    ) -> tuple[list[tuple[bytes, Record]], bool]:
        """Return up to `limit` pairs of [start, end) within `bytes_max` (at least one), and whether more follow.

        The running time grows with the number of tombstones skipped.
        """

    def page(
        self, start: bytes, end: bytes, *, limit: int, bytes_max: int, reverse: bool = False
    ) -> tuple[list[tuple[bytes, Record]], bytes | None]:
        """Like `scan`, but in bounded time, so the page may be short or empty.

        Also returns the last key examined, or None if the range is exhausted.
        """

    def live_keys(self, start: bytes, end: bytes, *, limit: int) -> tuple[set[bytes], bytes | None]:
        """Like `page` for a non-empty range, but reads no records. Examines up to `limit` keys in each layer."""

    def count(self, start: bytes, end: bytes, *, limit: int) -> KeyCount:
        """Count keys from `start`, examining about `limit`. Most keys that were counted before are not examined."""

    # -- shards, loop thread
    def shards(self) -> Mapping[int, ShardImage]:
        """The flushed image of every complete shard, as of the open (and of the flushes since)."""

    def sessions(self, group: int) -> Mapping[bytes, bytes]:
        """All flushed sessions of the shard; read once when the shard is loaded."""

    def every_session(self, group: int) -> dict[bytes, bytes | None]:
        """Like `sessions`, with None for those that are damaged."""

    def some_sessions(self, group: int, *, after: bytes, count: int) -> dict[bytes, bytes]:
        """Return up to `count` sessions after `after` (empty for the first), in order; fewer if they are large.

        An empty result marks the end.
        """

    def create_shard(self, group: int, image: ShardImage, done: Done) -> None:
        """Write a new shard's first image. Safe to repeat after a crash."""

    # -- flush
    @property
    def table_bytes(self) -> int:
        """Active and frozen tables together."""

    @property
    def table_commands(self) -> int: ...
    @property
    def shares_pages(self) -> bool:
        """Whether further changes would probably share pages with pending ones, so that a later flush saves I/O."""

    @property
    def frees_pages(self) -> bool:
        """Whether to flush now, because many deleted values are moving to history.

        A flush cannot reuse the pages that it frees, so the file grows by as much as one flush moves.
        """

    @property
    def has_garbage(self) -> bool:
        """Whether a flush may free history blocks even if no shard has changed."""

    @property
    def flushing(self) -> bool: ...
    def freeze(self) -> None:
        """Make the active table the frozen one, at once, for all shards. Not while flushing."""

    def take_damaged(self) -> list[bytes]:
        """Return and clear the full keys whose blind puts a flush could not resolve.

        Their previous records were damaged. In a shard's only copy they begin again at version 1. Elsewhere they
        cannot be read until they are written again.
        """

    def write_frozen(self, changes: Mapping[int, ShardChange], done: Done, *, drop: Sequence[int] = ()) -> None:
        """Write the frozen table and `changes` atomically, switch readers to the result, then run `done`.

        The caller freezes and collects `changes` in one step, then calls this after a log barrier. The store takes
        ownership of `changes` and skips shards whose install or destruction began after the freeze. `drop` lists merge
        sources whose images and sessions are deleted.

        `changes` must hold every shard that has changed: history blocks that no image lists are dropped.
        """

    # -- snapshots
    @property
    def is_rewriting(self) -> bool:
        """Whether the file is being defragmented. Flushes wait meanwhile, and its end closes snapshots and views."""

    def open_snapshot(self, group: int, start: bytes, end: bytes, *, sessions: bool = True) -> SnapshotReader | None:
        """Open the shard as last flushed. None if it has no image, a flush is ending or `is_rewriting`; retry later.

        `start` and `end` are the range of the *flushed* image (`shards()`). A backup may pass a subrange and
        `sessions=False`, which limits the chunks to users' records: no sessions, planes or history. Raises FileDamaged.
        """

    def open_view(self, header: SnapshotHeader, ranges: Sequence[tuple[bytes, bytes]] = ()) -> RangeView:
        """The records of these sorted ranges as they are now; by default, of the header's range and its planes.
        Raises FileDamaged."""

    def may_forget(self, start: bytes, end: bytes) -> bool:
        """Whether the range has few enough unflushed changes for an install or destruction to drop in one step."""

    def install_begin(
        self, header: SnapshotHeader, done: Done, *, clear_to: bytes = b"", absorbed: Collection[int] = ()
    ) -> None:
        """Drop the shard's unflushed changes, durably mark its range incomplete, and clear it in bounded steps.

        Pass `clear_to` if the replaced shard extended past the end of the snapshot. Its history blocks go too, unless a
        shard that is not in `absorbed` shares them.
        """

    def install_chunk(self, group: int, data: bytes, done: Done) -> None:
        """Raises DamagedRecord at once when the chunk's checksum is wrong."""

    def install_finish(self, header: SnapshotHeader, done: Done, *, drop: Sequence[int] = ()) -> None:
        """Write the image and remove the incomplete marker atomically. `drop` lists shards merged into this one."""

    def destroy_shard(self, group: int, start: bytes, end: bytes, done: Done) -> None:
        """Mark the range dirty, delete in bounded steps, drop image and sessions, remove the mark."""

    def incomplete(self) -> Mapping[int, tuple[bytes, bytes]]:
        """Ranges whose install or destruction has not ended, by group: their data must not be served."""

    def free(self, steps: Iterator[None]) -> None:
        """Run `steps` on the writer thread to free large, unused structures without stalling the loop."""

    def sizes(self) -> Mapping[str, int]: ...
    def close(self) -> None:
        """Block until queued work is finished, then close. No further `done` runs."""

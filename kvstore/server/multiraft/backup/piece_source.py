"""Reads the contents of one backup piece from a flushed image, optionally as of a snapshot.

Invariant: records, history, timers and leases all come from the same LMDB transaction.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import merge
from itertools import chain, count

from kvstore.backup_format.frames import Attributes, LeaseGrant
from kvstore.base.errors import Compacted
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES, MIB, TTL_MS_MAX
from kvstore.operations import Change
from kvstore.operations.snapshots import Lifetime
from kvstore.server.resources.long_work import Slices
from kvstore.server.state.change_log import decode_block, is_lease_note
from kvstore.server.state.divided import Records, stored_blocks
from kvstore.server.state.key_groups import group_end
from kvstore.server.state.lease_records import Lease, is_lease_key, key_lease
from kvstore.server.state.overlay import Overlay, Replaced
from kvstore.server.state.pins import PIN_LOST, is_pinned, keeps_cut
from kvstore.server.state.shard_meta import ShardMeta
from kvstore.storage.keys import DATA
from kvstore.storage.planes import KEY_LEASES, LEASES, TIMERS
from kvstore.storage.protocol import Record, SnapshotReader
from kvstore.storage.records import encode_data
from kvstore.storage.state.chunks import SLICE_RECORDS_MAX, Cut, Pair, decode_chunk, encode_chunk

OVERLAY_BYTES_MAX = 32 * MIB
SKIPPED_LIST_KEYS = 256  # a longer key list of a lease is skipped by a new scan


class LeaseList:
    """The live leases at a cut: the current ones, with the later grants and ends undone. Raises DamagedRecord."""

    def __init__(self) -> None:
        self._earlier: dict[bytes, Lease | None] = {}  # by full home key; each is live at the cut or now

    def undo(self, home: bytes, note: Change) -> None:
        """Pass the lease notes after the cut, in order."""
        assert note.record is not None
        ended = Lease.decode(note.record) if note.record.value else None
        if self._earlier.setdefault(home, ended) is None and ended is not None:
            del self._earlier[home]

    def steps(self, records: Records, start: bytes, end: bytes) -> Iterator[list[LeaseGrant]]:
        """Those whose home is in the range of full keys, in steps that may be empty."""
        earlier = (lease if start <= home < end else None for home, lease in self._earlier.items())
        step: list[LeaseGrant] = []
        for examined, lease in enumerate(chain(self._unchanged(records, start, end), earlier), 1):
            if lease is not None:
                step.append(LeaseGrant(lease.id, lease.ttl_ms, lease.owner))
            if examined % SLICE_RECORDS_MAX == 0 or (lease is not None and lease.listed > SKIPPED_LIST_KEYS):
                yield step
                step = []
        yield step

    def _unchanged(self, records: Records, start: bytes, end: bytes) -> Iterator[Lease | None]:
        while start < end:
            for key, record in records(LEASES + start, LEASES + end):
                if record is None or not is_lease_key(key):
                    yield None
                    continue
                lease, home = Lease.decode(record), key.removeprefix(LEASES)
                yield None if lease.ended or home in self._earlier else lease
                if lease.listed > SKIPPED_LIST_KEYS:
                    start = group_end(home)
                    break
            else:
                return


def attributes_of(lifetimes: Sequence[Lifetime]) -> Attributes | None:
    ttls_ms, leases = [min(ttl_ms, TTL_MS_MAX) for ttl_ms, _ in lifetimes], [lease for _, lease in lifetimes]
    if any(leases):
        return Attributes(ttls_ms=ttls_ms, leases=leases)
    return Attributes(ttls_ms=ttls_ms) if any(ttls_ms) else None


def chunks_of(group: int, pairs: Iterable[Pair | None]) -> Iterator[bytes]:
    """None stands for a skipped key, which counts as work."""
    numbers, cut = count(), Cut(sliced=True)
    for examined, pair in enumerate(pairs, 1):
        if examined % (2 * SLICE_RECORDS_MAX) == 0 or (pair and not cut.add(*pair)):
            yield encode_chunk(group, next(numbers), cut.pairs, last=False)
            cut = Cut(sliced=True)
            if pair:
                cut.add(*pair)
    yield encode_chunk(group, next(numbers), cut.pairs, last=True)


class PieceSource:
    """The full keys of [start, end). The methods raise DamagedRecord or SnapshotLost."""

    def __init__(self, reader: SnapshotReader, meta: ShardMeta, remaining_ms: Callable[[Record], int]) -> None:
        self.reader = reader
        self.meta, self.image = meta, reader.header.image
        self.start, self.end = reader.header.start, reader.header.end
        self.revision = meta.revision
        self._remaining_ms = remaining_ms  # of a stored timer, at the time of opening
        self._replaced: dict[bytes, Replaced] = {}  # by stored key, in order
        self._rewound: Iterator[bytes] | None = None
        self._leases = LeaseList()

    async def rewind(self, revision: int, slices: Slices, pin: bytes | None = None) -> None:
        """Go back to a pinned revision, or raise Compacted. If much has changed since, the range ends earlier.

        With `pin`, the revision must be that of a cut which still has this pin.
        """
        history, prefix = self.meta.history, self.start[:KEYSPACE_PREFIX_BYTES]
        start, end = self.start[KEYSPACE_PREFIX_BYTES:], self.end[KEYSPACE_PREFIX_BYTES:]
        if pin is not None and (history is None or not keeps_cut(history.pins, pin, start, end, revision)):
            raise Compacted(PIN_LOST.message)
        if revision == self.revision:
            return
        if revision > self.revision or history is None or not is_pinned(history.pins, start, end, revision):
            raise Compacted(PIN_LOST.message)
        overlay = Overlay(start, end, revision, bytes_max=OVERLAY_BYTES_MAX)
        has_notes = any(one.cut for one in history.pins)
        for span in history.spans:
            if (after := overlay.read_upto(span)) < span.upto:
                blocks = span.origin, after, span.upto
                for block in stored_blocks(self.reader.records, history, blocks, lambda: (overlay.start, overlay.end)):
                    if block is not None:
                        last, data = block
                        overlay.add(span, last, data, start)
                        for change in decode_block(data) if has_notes else ():
                            if change.revision > revision and is_lease_note(change):
                                self._leases.undo(prefix + change.key, change)
                    await slices.pause()
                await slices.pause()
        self.revision, self.end = revision, prefix + overlay.end if overlay.end else self.end
        for copied, key in enumerate(overlay.keys(b"", b""), 1):
            self._replaced[DATA + prefix + key] = overlay.replaced[key]
            if copied % SLICE_RECORDS_MAX == 0:
                await slices.pause()
        self._rewound = self._rewound_chunks()

    def chunk(self, number: int) -> bytes | None:
        """Chunks must be read in order."""
        return self.reader.chunk(number) if self._rewound is None else next(self._rewound, None)

    def _rewound_chunks(self) -> Iterator[bytes]:
        earlier = ((key, encode_data(key, one.record)) for key, one in self._replaced.items() if one.record)
        pairs = merge(self._current(), earlier)
        return chunks_of(self.meta.descriptor.id, (pair if pair[1] else None for pair in pairs))

    def _current(self) -> Iterator[Pair]:
        """Replaced keys have an empty record, so that skipping them counts as work."""
        end = DATA + self.end
        for number in count():
            if (chunk := self.reader.chunk(number)) is None:
                return
            for key, raw in decode_chunk(chunk).pairs():
                if key >= end:
                    return
                yield key, b"" if key in self._replaced else raw

    def attributes(self, keys: Sequence[bytes]) -> Attributes | None:
        """The TTLs and leases of a chunk's stored keys, if any has one."""
        if not keys:
            return None
        found = {key: (self._remaining_ms(timer), 0) for key, timer in self._plane(TIMERS, keys)}
        found |= {key: (0, key_lease(record).lease) for key, record in self._plane(KEY_LEASES, keys)}
        if not found and not self._replaced:
            return None
        lifetimes = [self._replaced[key].lifetime if key in self._replaced else found.get(key, (0, 0)) for key in keys]
        return attributes_of(lifetimes)

    def _plane(self, plane: bytes, keys: Sequence[bytes]) -> Iterator[tuple[bytes, Record]]:
        first, last = (plane + key.removeprefix(DATA) for key in (keys[0], keys[-1]))
        for key, record in self.reader.records(first, last + b"\0"):
            yield DATA + key.removeprefix(plane), record

    def leases(self) -> Iterator[list[LeaseGrant]]:
        """The live leases whose home is in the range, in steps that may be empty."""
        return self._leases.steps(self.reader.records, self.start, self.end)

    def close(self) -> None:
        self.reader.close()

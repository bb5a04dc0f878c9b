"""Reads the contents of one backup piece from a flushed image, optionally as of a snapshot.

Invariant: records, history, timers and leases all come from the same LMDB transaction.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from heapq import merge
from itertools import count

from kvstore.backup.frames import Attributes, LeaseGrant
from kvstore.base.errors import Compacted
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES, MIB, TTL_MS_MAX
from kvstore.base.long_work import Slices
from kvstore.state.lease_records import Lease, is_lease_key, key_lease
from kvstore.state.overlay import Overlay, Replaced
from kvstore.state.pins import PIN_LOST, is_pinned
from kvstore.state.shard_meta import ShardMeta
from kvstore.storage.keys import DATA
from kvstore.storage.planes import KEY_LEASES, LEASES, TIMERS, block_bounds
from kvstore.storage.protocol import Record, SnapshotReader
from kvstore.storage.records import encode_data
from kvstore.storage.state.chunks import SLICE_RECORDS_MAX, Cut, Pair, decode_chunk, encode_chunk

OVERLAY_BYTES_MAX = 32 * MIB


class PieceSource:
    """The full keys of [start, end). The methods raise DamagedRecord or SnapshotLost."""

    def __init__(self, reader: SnapshotReader, meta: ShardMeta, remaining_ms: Callable[[Record], int]) -> None:
        self.reader = reader
        self.meta = meta
        self.start, self.end = reader.header.start, reader.header.end
        self.revision = meta.revision
        self._remaining_ms = remaining_ms  # of a stored timer, at the time of opening
        self._replaced: dict[bytes, Replaced] = {}  # by stored key, in order
        self._rewound: Iterator[bytes] | None = None

    async def rewind(self, revision: int, slices: Slices) -> None:
        """Go back to a pinned revision, or raise Compacted. If much has changed since, the range ends earlier."""
        history, prefix = self.meta.history, self.start[:KEYSPACE_PREFIX_BYTES]
        start, end = self.start[KEYSPACE_PREFIX_BYTES:], self.end[KEYSPACE_PREFIX_BYTES:]
        if revision == self.revision:
            return
        if revision > self.revision or history is None or not is_pinned(history.pins, start, end, revision):
            raise Compacted(PIN_LOST.message)
        overlay = Overlay(start, end, revision, bytes_max=OVERLAY_BYTES_MAX)
        for span in history.spans:
            if (after := overlay.read_upto(span)) < span.upto:
                for _, block in self.reader.records(*block_bounds(span.origin, after, span.upto)):
                    overlay.add(span, block.mod_revision, block.value, start)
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
        group, numbers, cut = self.meta.descriptor.id, count(), Cut(sliced=True)
        earlier = ((key, encode_data(key, one.record)) for key, one in self._replaced.items() if one.record)
        for examined, (key, raw) in enumerate(merge(self._current(), earlier), 1):
            if examined % (2 * SLICE_RECORDS_MAX) == 0 or (raw and not cut.add(key, raw)):
                yield encode_chunk(group, next(numbers), cut.pairs, last=False)
                cut = Cut(sliced=True)
                if raw:
                    cut.add(key, raw)
        yield encode_chunk(group, next(numbers), cut.pairs, last=True)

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
        ttls_ms, leases = [min(ttl_ms, TTL_MS_MAX) for ttl_ms, _ in lifetimes], [lease for _, lease in lifetimes]
        if any(leases):
            return Attributes(ttls_ms=ttls_ms, leases=leases)
        return Attributes(ttls_ms=ttls_ms) if any(ttls_ms) else None

    def _plane(self, plane: bytes, keys: Sequence[bytes]) -> Iterator[tuple[bytes, Record]]:
        first, last = (plane + key.removeprefix(DATA) for key in (keys[0], keys[-1]))
        for key, record in self.reader.records(first, last + b"\0"):
            yield DATA + key.removeprefix(plane), record

    def leases(self) -> Iterator[list[LeaseGrant]]:
        """The live leases whose home is in the range, in steps that may be empty."""
        step: list[LeaseGrant] = []
        for examined, (key, record) in enumerate(self.reader.records(LEASES + self.start, LEASES + self.end), 1):
            if is_lease_key(key) and not (lease := Lease.decode(record)).ended:
                step.append(LeaseGrant(lease.id, lease.ttl_ms, lease.owner))
            if examined % SLICE_RECORDS_MAX == 0:
                yield step
                step = []
        yield step

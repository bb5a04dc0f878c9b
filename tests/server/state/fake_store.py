"""A minimal store for ShardState: a dict of records and the flushed state. Does not exercise the real stores."""

from bisect import bisect_left, insort
from collections.abc import Mapping, Sequence

import msgspec

from kvstore.operations import Result
from kvstore.server.state.session import Session
from kvstore.server.state.shard_meta import decode_meta, encode_meta
from kvstore.storage.protocol import ABSENT, BlindPut, Held, KeyCount, Record, ShardChange, ShardImage


def replicated(image: ShardImage) -> ShardImage:
    """Return the image without its data size, which each replica computes for itself when it flushes."""
    meta = msgspec.structs.replace(decode_meta(image.meta), data_bytes=0)
    return msgspec.structs.replace(image, meta=encode_meta(meta), data_bytes=None)


def remembered(sessions: Mapping[bytes, Session]) -> dict[tuple[bytes, int], tuple[int, Result]]:
    """(issued_at, result) by session and seq, as the model keeps them."""
    return {
        (key, seq): (answer.issued_at, answer.result)
        for key, session in sessions.items()
        for seq, answer in session.answers.items()
    }


class FakeStore:
    """Data is visible at once. Images and sessions change only in `flush`."""

    def __init__(self) -> None:
        self.records: dict[bytes, Record] = {}
        self.keys: list[bytes] = []
        self.images: dict[int, ShardImage] = {}
        self.stored_sessions: dict[int, dict[bytes, bytes]] = {}

    def get(self, key: bytes) -> Record | None:
        return self.records.get(key)

    def get_many(self, keys: Sequence[bytes]) -> list[Record | None]:
        return [self.get(key) for key in keys]

    def find_many(self, keys, bytes_max, known):
        assert all(old == self.records.get(key) for key, old in known.items())
        found = {}
        for key in sorted(set(keys), reverse=True):  # no result may depend on which keys are left out
            record = found[key] = self.get(key)
            if record is not None and (bytes_max := bytes_max - len(record.value)) < 0:
                break
        return found

    def put_many(self, records, olds):
        assert all(olds[key] == self.records.get(key) for key in records.keys() & olds)
        return [self.put(key, record) for key, record in records.items()]

    def delete_many(self, olds, *, moved):
        assert all(old == self.records[key] for key, old in olds.items())
        return list(map(self.delete, olds))

    def exists(self, key: bytes) -> bool:
        return key in self.records

    def put(self, key: bytes, record: Record) -> Held:
        held = self.records.get(key, ABSENT)
        if held is ABSENT:
            insort(self.keys, key)
        self.records[key] = record
        return held

    def put_blind(self, key: bytes, value: bytes, revision: int) -> Held:
        return self.put(key, BlindPut(value, revision, revision, 1).on(self.get(key)))

    def overwrite(self, key: bytes, value: bytes, revision: int, old=ABSENT) -> tuple[Record, Record | None, Held]:
        assert old is ABSENT or old == self.records.get(key)
        old = self.get(key)
        record = BlindPut(value, revision, revision, 1).on(old)
        return record, old, self.put(key, record)

    def delete(self, key: bytes, moved_bytes: int = 0) -> Held:
        del self.keys[bisect_left(self.keys, key)]
        return self.records.pop(key)

    def undo(self, key: bytes, held: Held) -> None:
        if held is ABSENT:
            self.delete(key)
        else:
            assert isinstance(held, Record)
            self.put(key, held)

    def scan(
        self, start: bytes, end: bytes, *, limit: int, bytes_max: int, reverse: bool = False
    ) -> tuple[list[tuple[bytes, Record]], bool]:
        keys = self.keys[bisect_left(self.keys, start) : bisect_left(self.keys, end)]
        if reverse:
            keys.reverse()
        pairs: list[tuple[bytes, Record]] = []
        size = 0
        for key in keys:
            size += len(key) + len(self.records[key].value)
            if len(pairs) == limit or (pairs and size > bytes_max):
                return pairs, True
            pairs.append((key, self.records[key]))
        return pairs, False

    def page(
        self, start: bytes, end: bytes, *, limit: int, bytes_max: int, reverse: bool = False
    ) -> tuple[list[tuple[bytes, Record]], bytes | None]:
        pairs, more = self.scan(start, end, limit=limit, bytes_max=bytes_max, reverse=reverse)
        return pairs, pairs[-1][0] if more else None

    def live_keys(self, start: bytes, end: bytes, *, limit: int) -> tuple[set[bytes], bytes | None]:
        keys = self.keys[bisect_left(self.keys, start) : bisect_left(self.keys, end)]
        return set(keys[:limit]), keys[limit - 1] if len(keys) >= limit else None

    def count(self, start: bytes, end: bytes, *, limit: int) -> KeyCount:
        keys = self.keys[bisect_left(self.keys, start) : bisect_left(self.keys, end)]
        return KeyCount(len(keys[:limit]), len(keys[:limit]), keys[limit] if len(keys) > limit else None)

    def shards(self) -> Mapping[int, ShardImage]:
        return self.images

    def sessions(self, group: int) -> Mapping[bytes, bytes]:
        return self.stored_sessions.get(group, {})

    def flush(self, group: int, change: ShardChange) -> None:
        """Store one shard's change, as write_frozen does."""
        data_bytes = sum(
            len(key) + len(self.records[key].value) for key in self.keys if change.start <= key < change.end
        )
        self.images[group] = msgspec.structs.replace(change.image, data_bytes=data_bytes)
        stored = self.stored_sessions.setdefault(group, {})
        for session, data in change.sessions.items():
            if data is None:
                stored.pop(session, None)
            else:
                stored[session] = data

    def copy(self) -> FakeStore:
        """Return a copy, as a snapshot would transfer it."""
        copy = FakeStore()
        copy.records = dict(self.records)
        copy.keys = list(self.keys)
        copy.images = dict(self.images)
        copy.stored_sessions = {group: dict(stored) for group, stored in self.stored_sessions.items()}
        return copy

    def dump(self, group: int) -> bytes:
        """Serialize a shard's whole state in a canonical order."""
        parts = (
            [(key, self.records[key]) for key in self.keys],
            replicated(self.images[group]),
            sorted(self.stored_sessions[group].items()),
        )
        return msgspec.msgpack.encode(parts)

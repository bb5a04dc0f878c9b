"""Computes the state that a stopped replica would reach by applying its log.

Invariant: the store is unchanged afterwards. The writes stay in its memtable, and are undone.
"""

import contextlib
from collections.abc import Iterator, Mapping

from kvstore.server.state.command import decode_entry, decode_payload
from kvstore.server.state.shard import ShardState
from kvstore.storage.protocol import ABSENT, GroupLog, Held, Known, Record, StateStore
from raft import Entry, EntryKind

READ_BYTES = 1 << 20  # of log entries at a time


def entries_after(log: GroupLog, applied: int) -> Iterator[Entry]:
    """Raises DamagedRecord."""
    index = max(applied + 1, log.first_index())
    while index <= log.last_index():
        for entry in log.entries(low=index, high=log.last_index() + 1, bytes_max=READ_BYTES):
            yield entry
            index = entry.index + 1


def is_structural(entry: Entry) -> bool:
    """Whether the entry changes the shard's members or range. Raises DamagedRecord."""
    if entry.kind == EntryKind.CONF_CHANGE:
        return True
    return bool(entry.data) and decode_payload(entry.data).admin_command is not None


@contextlib.contextmanager
def replayed(store: StateStore, group: int, log: GroupLog) -> Iterator[ShardState]:
    """The state before the first structural entry. Raises DamagedRecord, and AssertionError like any apply."""
    scratch = _Undoable(store)
    try:
        state = ShardState.load(group, store.shards()[group], store.sessions(group), scratch)
        for entry in entries_after(log, state.applied_index):
            if is_structural(entry):
                break
            if entry.data:
                stamp, _, writes = decode_entry(entry.data)
                state.apply_entry(entry.index, entry.term, stamp, writes)
            else:
                state.apply_empty(entry.index, entry.term)
        yield state
    finally:
        for key, held in reversed(scratch.changes):
            store.undo(key, held)


class _Undoable:
    """Records how to undo the writes of `ShardData`. It names each method, so none can write unrecorded."""

    def __init__(self, store: StateStore) -> None:
        self._store = store
        self.changes: list[tuple[bytes, Held]] = []
        self.get, self.get_many, self.find_many, self.exists = store.get, store.get_many, store.find_many, store.exists
        self.scan, self.page, self.count, self.undo = store.scan, store.page, store.count, store.undo

    def _note(self, key: bytes, held: Held) -> Held:
        self.changes.append((key, held))
        return held

    def _note_all(self, records: Mapping[bytes, Record], helds: list[Held]) -> list[Held]:
        self.changes += zip(records, helds, strict=True)
        return helds

    def put(self, key: bytes, record: Record) -> Held:
        return self._note(key, self._store.put(key, record))

    def put_blind(self, key: bytes, value: bytes, revision: int) -> Held:
        return self._note(key, self._store.put_blind(key, value, revision))

    def overwrite(
        self, key: bytes, value: bytes, revision: int, old: Record | None = ABSENT
    ) -> tuple[Record, Record | None, Held]:
        record, old, held = self._store.overwrite(key, value, revision, old)
        return record, old, self._note(key, held)

    def put_many(self, records: Mapping[bytes, Record], olds: Known) -> list[Held]:
        return self._note_all(records, self._store.put_many(records, olds))

    def delete_many(self, olds: Mapping[bytes, Record], *, moved: bool) -> list[Held]:
        return self._note_all(olds, self._store.delete_many(olds, moved=moved))

    def delete(self, key: bytes, moved_bytes: int = 0) -> Held:
        return self._note(key, self._store.delete(key, moved_bytes))

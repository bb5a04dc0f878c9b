"""Executes a Restore: stores a backup's records with the revisions that they had.

Invariant: a record replaces only an older one, so a Restore can be repeated.
"""

from collections.abc import Iterable
from itertools import compress
from operator import attrgetter

from kvstore.base.limits import KEYSPACE_PREFIX_BYTES
from kvstore.operations import Item, Restore, Restored, TimedRestore
from kvstore.operations.standby import CutKey
from kvstore.server.state.apply import Executor
from kvstore.server.state.change_limits import REPLACED_BYTES_MAX
from kvstore.server.state.data import ShardData
from kvstore.storage.protocol import Known, Record

_KEY = attrgetter("key")


def execute_restore(executor: Executor, operation: Restore) -> Restored:
    keys = executor.full_keys(map(_KEY, operation.records))
    ttls_ms = operation.ttls_ms if isinstance(operation, TimedRestore) else [0] * len(keys)
    known = executor.store.find_many(keys, REPLACED_BYTES_MAX, {})
    newer = _are_newer(executor.store, keys, operation.records, known)
    executor.place(
        list(compress(keys, newer)),
        records_of(compress(operation.records, newer)),
        list(compress(ttls_ms, newer)),
        known,
    )
    if executor.settings is not None and any(newer):
        # Records with old revisions cannot be events. A new revision without history ends every earlier position.
        executor.raise_revision(executor.revision + 1)
        executor.end_history()
    executor.raise_revision(operation.revision, writes=1)  # like a batch
    end = executor.end[KEYSPACE_PREFIX_BYTES:] if executor.end.startswith(executor.prefix) else b""
    return Restored(executor.revision, end)


def _are_newer(store: ShardData, keys: list[bytes], items: list[Item], known: Known) -> list[bool]:
    """Whether each item is newer than the record of its key, and than the earlier items with that key."""
    if len(known) == len(keys) and not any(known.values()):
        return [True] * len(keys)
    latest: dict[bytes, Record | Item] = {}
    newer = []
    for key, item in zip(keys, items, strict=True):
        old = latest.get(key) or (known[key] if key in known else store.get(key))
        newer.append(old is None or old.mod_revision < item.mod_revision)
        if newer[-1]:
            latest[key] = item
    return newer


def records_of(items: Iterable[Item | CutKey]) -> list[Record]:
    return [Record(one.value or b"", one.mod_revision, one.create_revision, one.version) for one in items]

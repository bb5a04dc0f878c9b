"""Executes the steps of an import from etcd, and stores its progress in the shard.

Invariant: records are accepted only from the source that claimed the empty keyspace, and only while no other write has
           raised the revision. The copy is therefore never mixed with other data.
Invariant: a step that fails changes nothing.
"""

from bisect import bisect_right
from collections import Counter
from itertools import compress
from operator import lt

import msgspec

from kvstore.base.errors import Code, DamagedRecord
from kvstore.operations import Failure, Restored
from kvstore.operations.imports import Import, TimedImport
from kvstore.operations.leases import LEASE_KEYS_MAX, home_key
from kvstore.server.state.apply import Executor
from kvstore.server.state.lease_records import IMPORT_KEY
from kvstore.server.state.leases import LEASE_NOT_FOUND, TOO_MANY_KEYS
from kvstore.server.state.restore import records_of
from kvstore.storage.planes import LEASE_TIMERS, LEASES
from kvstore.storage.protocol import Record


class ImportProgress(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    source: str
    revision: int
    last_key: bytes = b""
    copied: bool = False  # leases may be expiring
    finished: bool = False


def execute_import(executor: Executor, operation: Import) -> Restored | Failure:
    if executor.settings is None or not executor.settings.etcd:
        return _refused("The keyspace is not an etcd keyspace.")
    step = operation.step
    if step.action == "begin":
        return _begin(executor, operation)
    progress = _load(executor)
    if progress is None or progress.source != step.source:
        return _refused("The keyspace holds no import from this source and prefix.")
    if not progress.copied and executor.revision != progress.revision:
        return _refused("Another client wrote to the keyspace during the import.")
    if step.action == "finish" and isinstance(operation, TimedImport):
        for lease, remaining_ms in operation.remaining_ms:
            executor.leases.start_held_with(lease, remaining_ms)
        _save(executor, msgspec.structs.replace(progress, copied=True))
        return Restored(progress.revision, b"")
    if step.action == "finish":
        cursor = executor.leases.start_held(operation.key)
        _save(executor, msgspec.structs.replace(progress, copied=True, finished=progress.finished or not cursor))
        return Restored(progress.revision, cursor)
    if progress.finished:
        return _refused("The import is already complete.")
    if step.action == "resume":
        return Restored(0 if progress.copied else progress.revision, progress.last_key)
    if progress.copied or operation.revision != progress.revision:
        return _refused("Another import has taken over the keyspace.")
    return _copy(executor, operation, progress)


def _begin(executor: Executor, operation: Import) -> Restored | Failure:
    for plane in (b"", LEASE_TIMERS):
        if executor.store.scan(plane + executor.start, plane + executor.end, limit=1, bytes_max=1)[0]:
            return _refused("The keyspace already has keys or leases.")
    if executor.revision > operation.revision:
        return _refused(f"The keyspace's revision, {executor.revision}, is above the source's, {operation.revision}.")
    executor.raise_revision(operation.revision)
    executor.end_history()  # imported records are not events, so every earlier revision counts as compacted
    _save(executor, ImportProgress(operation.step.source, operation.revision))
    return Restored(operation.revision, b"")


def _copy(executor: Executor, operation: Import, progress: ImportProgress) -> Restored | Failure:
    step, leases = operation.step, executor.leases
    grants = dict(step.grants)
    keys = [item.key for item in operation.records]
    if len(step.leases) != len(keys) or 0 in grants or not all(map(lt, keys, keys[1:])):
        return _refused("An import needs ascending keys, one lease id per key, and no grant of lease 0.")
    first = bisect_right(keys, progress.last_key)
    items, attached = operation.records[first:], step.leases[first:]
    for lease, count in Counter(filter(None, attached)).items():
        found = leases.at(executor.prefix + home_key(lease))
        if found.ended if found else lease not in grants:
            return LEASE_NOT_FOUND
        if found and found.listed + count > LEASE_KEYS_MAX:
            return TOO_MANY_KEYS
    for lease, ttl_ms in grants.items():
        leases.grant_held(lease, ttl_ms)
    full_keys = executor.full_keys(keys[first:])
    executor.put_many(dict(zip(full_keys, records_of(items), strict=True)), {})
    for key, item, lease in compress(zip(full_keys, items, attached, strict=True), attached):
        leases.attach(key, lease, item.mod_revision)
    progress.last_key = max([progress.last_key, *keys[-1:]])
    executor.end_history()
    _save(executor, progress)
    return Restored(progress.revision, progress.last_key)


def _load(executor: Executor) -> ImportProgress | None:
    record = executor.store.get(LEASES + executor.prefix + IMPORT_KEY)
    try:
        return None if record is None else msgspec.msgpack.decode(record.value, type=ImportProgress)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise DamagedRecord(f"the progress of an import cannot be decoded: {error}") from None


def _save(executor: Executor, progress: ImportProgress) -> None:
    executor.put_internal(LEASES + executor.prefix + IMPORT_KEY, Record(msgspec.msgpack.encode(progress), 1, 1, 1))


def _refused(message: str) -> Failure:
    return Failure(int(Code.INVALID), message)

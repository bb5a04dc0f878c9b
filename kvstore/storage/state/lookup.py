"""Looks up flushed records by their full keys. The functions raise DamagedRecord, and expand reduced records."""

from functools import partial

from kvstore.base.errors import DamagedRecord
from kvstore.base.key_ranges import prefix_end
from kvstore.storage.inventory.reader import Reader
from kvstore.storage.keys import DATA
from kvstore.storage.planes import without_plane
from kvstore.storage.protocol import Known, Record, find_each
from kvstore.storage.records import decode_data
from kvstore.storage.reduced import MARK
from kvstore.storage.state.long_keys import HEAD_BYTES, locate
from kvstore.storage.state.shared_values import expand

TOGETHER_KEYS_MIN = 8  # fewer are cheaper one by one


def find(txn: Reader, key: bytes) -> Record | None:
    stored = DATA + key
    try:
        raw = txn.get(stored if len(stored) <= HEAD_BYTES else locate(stored))
    except DamagedRecord as error:
        error.data_key = without_plane(key)  # a long key's place does not tell it
        raise
    if raw is None:
        return None
    return decode_data(stored, expand(txn, stored, raw) if raw >= MARK else raw)


def is_unused(txn: Reader, keys: list[bytes]) -> bool:
    """Whether the file has nothing from the first to the last of these ascending keys. Long keys lie at their heads."""
    return txn.is_empty((DATA + keys[0])[:HEAD_BYTES], prefix_end((DATA + keys[-1])[:HEAD_BYTES]))


def find_some(txn: Reader, keys: list[bytes], bytes_max: int) -> Known:
    """`find` for ascending keys. It stops after the one whose value takes the total above `bytes_max`."""
    if len(keys) < TOGETHER_KEYS_MIN or max(map(len, keys)) >= HEAD_BYTES - len(DATA):
        return find_each(partial(find, txn), keys, bytes_max)
    if is_unused(txn, keys):
        return dict.fromkeys(keys)
    found: Known = {}
    places = list(map(DATA.__add__, keys))
    for key, stored, raw in zip(keys, places, txn.get_each(places), strict=True):
        if raw is None:
            found[key] = None
            continue
        record = found[key] = decode_data(stored, expand(txn, stored, raw) if raw >= MARK else raw)
        if (bytes_max := bytes_max - len(record.value)) < 0:
            break
    return found

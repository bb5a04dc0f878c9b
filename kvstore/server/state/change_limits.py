"""Bounds the changes of one revision and of one entry, so that history can always hold them.

Invariant: these numbers decide the results of apply, so they cannot change without new rules (maintenance.RULES_0_4).
Invariant: no refusal depends on a watch: only replicas that are observed collect changes without history.
"""

from collections.abc import Iterable
from typing import Final

from kvstore.base.errors import Code
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES, MIB, TXN_VISITED_BYTES_MAX, TXN_VISITED_KEYS_MAX
from kvstore.operations import Failure
from kvstore.server.state.change_log import CHANGE_BYTES, REVISION_BYTES_MAX
from kvstore.server.state.data import ShardData
from kvstore.server.state.history import LARGE_BYTES
from kvstore.storage.protocol import Known, value_bytes

REPLACED_BYTES_MAX = TXN_VISITED_BYTES_MAX  # the old values of one revision; as much as a transaction may read
ENTRY_REPLACED_BYTES_MAX = 64 * MIB  # once an entry has replaced more, its remaining writes are refused

REPLACES_TOO_MUCH: Final = Failure(
    int(Code.TOO_LARGE),
    f"A batch or transaction may replace or delete at most {REPLACED_BYTES_MAX // MIB} MiB of values in one shard.",
)
PINS_FULL: Final = Failure(
    int(Code.OVERLOADED),
    "An open snapshot cannot keep more old values; retry this large write when it ends.",
    reason="share_exceeded",
)
CHANGES_TOO_LARGE: Final = Failure(
    int(Code.TOO_LARGE),
    f"A transaction may write, replace or delete at most {REVISION_BYTES_MAX // MIB} MiB of keys and values.",
)


def oversize(store: ShardData, keys: list[bytes], values: list[bytes], known: Known, *, etcd: bool) -> Failure | None:
    """Why one revision cannot give these full keys these values. Adds the records that it reads to `known`.

    An etcd keyspace has the lower limit, because etcd's clients expect a revision in one response.
    """
    room = REPLACED_BYTES_MAX
    if etcd:
        last = dict(zip(keys, values, strict=True))
        new_bytes = sum(map(len, last)) + sum(map(len, last.values()))
        room = REVISION_BYTES_MAX - new_bytes - (CHANGE_BYTES - KEYSPACE_PREFIX_BYTES) * len(last)
    known |= (olds := store.find_many(keys, room, known))
    if value_bytes(olds.values()) > room:
        return CHANGES_TOO_LARGE if etcd else REPLACES_TOO_MUCH
    return None


def is_large(store: ShardData, ranges: Iterable[tuple[bytes, bytes]], keys_max: int) -> bool:
    """Whether the first keys of each range of full keys hold as much as a large entry.

    Keys and bytes are counted here, since the size of the store's pages differs between replicas.
    """
    room, keys_left = LARGE_BYTES[1], TXN_VISITED_KEYS_MAX
    for start, end in ranges:
        limit, more = min(keys_max, keys_left), True
        while more and limit > 0:
            pairs, more = store.scan(start, end, limit=limit, bytes_max=room)
            if (room := room - sum([len(key) + len(record.value) for key, record in pairs])) <= 0:
                return True
            limit, keys_left = limit - len(pairs), keys_left - len(pairs)
            start = pairs[-1][0] + b"\0" if more else end
    return False

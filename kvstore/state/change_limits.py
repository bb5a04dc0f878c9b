"""Bounds the changes of one revision and of one entry, so that history can always hold them.

Invariant: these numbers decide the results of apply, so they cannot change without new rules (maintenance.RULES_0_4).
Invariant: no refusal depends on a watch: only replicas that are observed collect changes without history.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from kvstore.base.errors import Code
from kvstore.base.limits import MIB, TXN_VISITED_BYTES_MAX
from kvstore.operations import Failure
from kvstore.state.change_log import CHANGE_BYTES, REVISION_BYTES_MAX
from kvstore.state.data import ShardData

REPLACED_BYTES_MAX = TXN_VISITED_BYTES_MAX  # the old values of one revision; as much as a transaction may read
ENTRY_REPLACED_BYTES_MAX = 64 * MIB  # once an entry has replaced more, its remaining writes are refused

REPLACES_TOO_MUCH: Final = Failure(
    int(Code.TOO_LARGE),
    f"A batch or transaction may replace or delete at most {REPLACED_BYTES_MAX // MIB} MiB of values in one shard.",
)
CHANGES_TOO_LARGE: Final = Failure(
    int(Code.TOO_LARGE),
    f"A transaction may write, replace or delete at most {REVISION_BYTES_MAX // MIB} MiB of keys and values.",
)


def oversize(store: ShardData, prefix: bytes, writes: Iterable[tuple[bytes, int]], *, etcd: bool) -> Failure | None:
    """Why one revision cannot make these writes, each a user key with the size of its new value.

    An etcd keyspace has the lower limit, because etcd's clients expect a revision in one response.
    """
    sizes = dict(writes)
    room = REPLACED_BYTES_MAX
    if etcd:
        new_bytes = sum([CHANGE_BYTES + len(key) + size for key, size in sizes.items()])
        room = REVISION_BYTES_MAX - new_bytes
    for key in sizes:
        if (old := store.get(prefix + key)) is not None:
            room -= len(old.value)
        if room < 0:
            return CHANGES_TOO_LARGE if etcd else REPLACES_TOO_MUCH
    return None

"""The shard id counter, stored in the meta group.

Invariant: an id is allocated at most once, to the attempt whose compare-and-set advanced the counter. If the reply is
           lost, the retry takes a new id and the old one stays unused. Recovery from an old copy of the meta group
           raises the counter above every id that the survivors have seen (recovery/carry_out).
Invariant: an id is above every one in use. A restore from disk snapshots can leave the counter behind the shards.
Called by: admin/shards and admin/keyspaces on the meta leader; recovery.
"""

from collections.abc import Iterable

from kvstore.base.ids import DEFAULT_SHARD
from kvstore.operations import Cas
from kvstore.server.state.shard import ShardState

KEY = b"shard-ids/next"
FIRST = DEFAULT_SHARD + 1


def take_next(meta: ShardState, in_use: Iterable[int] = ()) -> tuple[int, Cas]:
    """Return the next id and the compare-and-set that must succeed to allocate it."""
    found = meta.get(KEY)
    number = max(int(found.value) if found is not None else FIRST, max(in_use, default=0) + 1)
    return number, Cas(0, KEY, b"%d" % (number + 1), found.mod_revision if found is not None else 0)

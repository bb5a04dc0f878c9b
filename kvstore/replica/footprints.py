"""On a leader with known damage, reads what an entry will touch before it is proposed.

An entry that met the damage in apply would stop the replica, and again after every restart. A sole voter has no other
replica to take over. All functions raise DamagedRecord.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain

from kvstore.base.errors import DamagedRecord
from kvstore.base.key_groups import group_end
from kvstore.base.key_ranges import overlap
from kvstore.base.limits import FRAME_COST_MAX, KEYSPACE_PREFIX_BYTES, MIB
from kvstore.base.shards import keyspace_prefix
from kvstore.operations import Mutation, traits
from kvstore.operations.leases import ForgetKeys, GrantLease, RenewLease, RevokeLease, home_key
from kvstore.operations.traits import Priority
from kvstore.replica.replica import Replica
from kvstore.state.lease_records import HOME_BYTES, SWEEP, entry_key, key_lease, parse_entry
from kvstore.state.leases import ETCD_REVISION_KEYS_MAX
from kvstore.storage.planes import KEY_LEASES, LEASE_TIMERS, LEASES, PLANES, plane_ranges
from kvstore.storage.protocol import StateStore

FOOTPRINT_BYTES_MAX = 4 * MIB  # of each range


def read_footprints(replica: Replica, operations: Sequence[Mutation]) -> None:
    """For a caller's writes. Also raises if they cover too many keys."""
    state, store = replica.state, replica.environment.state_store
    if state is None or traits.priority(operations) == Priority.FINISHING:
        return
    shard, keys_left = state.descriptor, FRAME_COST_MAX
    prefix = keyspace_prefix(shard.keyspace)
    for operation in operations:
        if isinstance(operation, GrantLease | RenewLease) and shard.covers(home := prefix + operation.key):
            read_key(store, home)
        elif isinstance(operation, RevokeLease | ForgetKeys) and shard.covers(home := prefix + operation.key):
            read_lease(store, home)
    for access in chain.from_iterable(map(traits.footprint, operations)):
        if access.end == access.start + b"\0":
            if shard.covers(key := prefix + access.start):
                read_key(store, key)
        elif bounds := overlap(prefix + access.start, access.end and prefix + access.end, shard.start, shard.end):
            for low, high in plane_ranges(*bounds):
                pairs, last = store.page(low, high, limit=max(keys_left, 1), bytes_max=FOOTPRINT_BYTES_MAX)
                keys_left -= len(pairs)
                if last is not None:
                    raise DamagedRecord("a write covers more keys than a damaged replica can check")
                if low.startswith(KEY_LEASES):
                    for stored, _ in pairs:
                        read_key(store, stored.removeprefix(KEY_LEASES))


def read_key(store: StateStore, key: bytes) -> None:
    """For a change of a full key, which also takes it off the list of its lease."""
    store.get_many([plane + key for plane in (b"", *PLANES)])
    if (attachment := store.get(KEY_LEASES + key)) is not None:
        home = key[:KEYSPACE_PREFIX_BYTES] + home_key(key_lease(attachment).lease)
        store.get_many([LEASES + home, entry_key(home, key[KEYSPACE_PREFIX_BYTES:])])


def read_lease(store: StateStore, key: bytes) -> None:
    """For the end of a lease, which deletes the first keys on its list. `key` is its home key, or that of a timer."""
    home = key[:HOME_BYTES]
    store.get_many([LEASES + home, LEASE_TIMERS + home, LEASE_TIMERS + home + SWEEP])
    start, end = LEASES + home + b"\0", LEASES + group_end(home)
    entries, _ = store.page(start, end, limit=ETCD_REVISION_KEYS_MAX, bytes_max=FOOTPRINT_BYTES_MAX)
    for _, entry in entries:
        read_key(store, home[:KEYSPACE_PREFIX_BYTES] + parse_entry(entry)[1])

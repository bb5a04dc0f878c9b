"""Reads of a shard's leases. They take bounded time, so a page may be short or empty.

Invariant: a live lease's key that a prepared transaction may attach or detach is listed as unverified. The transaction
           may be acknowledged already, and the caller's GetTtl waits for its lock.
"""

from collections.abc import Iterator

from kvstore.base.limits import KEYSPACE_PREFIX_BYTES, SCAN_BYTES_MAX
from kvstore.operations import LeasedPut, Result
from kvstore.operations.leases import AttachKey, InspectLease, LeaseInfo, LeasePage, LeaseRead, LeaseTtl, ListLeases
from kvstore.server.state.data import ShardData
from kvstore.server.state.deletion import LOCK_ID
from kvstore.server.state.key_groups import group_end
from kvstore.server.state.lease_records import SWEEP, Lease, entry_key, parse_entry
from kvstore.server.state.leases import NOT_OWNER, Keys, Leases
from kvstore.server.state.locks import LOCKED, Locks
from kvstore.storage.planes import LEASES

PAGE_KEYS_MAX = 2_000  # a page of leases ends once this many of their keys were checked against the caller's grants


def read_leases(store: ShardData, shard: Keys, leases: Leases, locks: Locks, operation: LeaseRead) -> Result:
    if isinstance(operation, LeaseTtl):
        return leases.timers.left_ms(shard.prefix + operation.key)
    if isinstance(operation, ListLeases):
        return _list(shard, leases, operation)
    return _inspect(store, shard, leases, locks, operation)


def _inspect(store: ShardData, shard: Keys, leases: Leases, locks: Locks, operation: InspectLease) -> Result:
    home = shard.prefix + operation.key
    if (lease := leases.at(home)) is None:
        return None
    if (denied := leases.denial(home, lease, operation.owner, keys=operation.limit > 0)) is not None:
        return denied
    keys: list[bytes] = []
    unverified: list[bytes] = []
    cursor = None
    # The sweeper must not see the keys of an ended etcd lease: it might delete them one by one.
    if operation.limit and not (lease.ended and leases.etcd):
        page, cursor = _key_page(store, home, lease, locks, operation)
        for key in page:
            is_settled = lease.ended or not shard.is_locked(shard.prefix + key)
            (keys if is_settled and leases.holds(lease.id, shard.prefix + key) else unverified).append(key)
    if unverified and LOCK_ID in locks.parts:  # the list may lack those that the large delete has reached
        return LOCKED
    timers = leases.timers
    return LeaseInfo(lease.id, lease.ttl_ms, timers.left_ms(home), lease.owner, timers.serial, keys, unverified, cursor)


def _key_page(
    store: ShardData, home: bytes, lease: Lease, locks: Locks, operation: InspectLease
) -> tuple[list[bytes], bytes | None]:
    """A page of the list and the next cursor. Keys that are being attached stand where the list will have them."""
    start, end = LEASES + home + operation.cursor + b"\0", LEASES + group_end(home)
    pairs, last = (
        store.page(start, end, limit=operation.limit, bytes_max=SCAN_BYTES_MAX) if lease.listed else ([], None)
    )
    listed = {stored: parse_entry(record)[1] for stored, record in pairs}
    if not lease.ended:
        for key in _being_attached(locks, operation):
            if start <= (stored := entry_key(home, key)) <= (last or end):
                listed[stored] = key
    page = sorted(listed)[: operation.limit]
    if len(page) < len(listed):
        last = page[-1]
    return [listed[stored] for stored in page], None if last is None else last.removeprefix(LEASES + home)


def _being_attached(locks: Locks, operation: InspectLease) -> Iterator[bytes]:
    """The keys that prepared transactions would attach, as far as the caller may see them."""
    owner = operation.owner
    for parts in locks.parts.values():
        for intent in (intent for part in parts for intent in (*part.then, *part.otherwise)):
            if isinstance(intent, AttachKey | LeasedPut) and intent.lease == operation.lease:
                key = intent.attached if isinstance(intent, AttachKey) else intent.key
                if isinstance(owner, str) or key.startswith(owner.prefixes):
                    yield key


def _list(shard: Keys, leases: Leases, operation: ListLeases) -> LeasePage:
    """Scans the timers, which exist for exactly the live leases and are not interleaved with key lists."""
    timers = leases.timers
    page, following = timers.page(shard.prefix + operation.key, shard.end, operation.limit)
    found: list[LeaseInfo] = []
    checked = 0
    for home, timer in page:
        if home.endswith(SWEEP) or (lease := leases.at(home)) is None:
            continue
        if checked >= PAGE_KEYS_MAX:
            following = home
            break
        denied = leases.denial(home, lease, operation.owner)
        if denied is None:
            found.append(LeaseInfo(lease.id, lease.ttl_ms, timers.remaining(home, timer), lease.owner, timers.serial))
        if denied is not NOT_OWNER and not isinstance(operation.owner, str):
            checked += lease.listed
    following = following or shard.end
    return LeasePage(found, following[KEYSPACE_PREFIX_BYTES:] if following.startswith(shard.prefix) else None)

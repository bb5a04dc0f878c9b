"""Reads of a shard's leases. They take bounded time, so a page may be short or empty."""

from __future__ import annotations

from kvstore.base.key_groups import group_end
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES, SCAN_BYTES_MAX
from kvstore.operations import Result
from kvstore.operations.leases import InspectLease, LeaseInfo, LeasePage, LeaseRead, LeaseTtl, ListLeases
from kvstore.state.data import ShardData
from kvstore.state.lease_records import SWEEP, parse_entry
from kvstore.state.leases import NOT_OWNER, Keys, Leases
from kvstore.storage.planes import LEASES

PAGE_KEYS_MAX = 2_000  # a page of leases ends once this many of their keys were checked against the caller's grants


def read_leases(store: ShardData, shard: Keys, leases: Leases, operation: LeaseRead) -> Result:
    if isinstance(operation, LeaseTtl):
        return leases.timers.left_ms(shard.prefix + operation.key)
    if isinstance(operation, ListLeases):
        return _list(shard, leases, operation)
    return _inspect(store, shard.prefix, leases, operation)


def _inspect(store: ShardData, prefix: bytes, leases: Leases, operation: InspectLease) -> Result:
    home = prefix + operation.key
    if (lease := leases.at(home)) is None:
        return None
    if (denied := leases.denial(home, lease, operation.owner, keys=operation.limit > 0)) is not None:
        return denied
    keys: list[bytes] = []
    unverified: list[bytes] = []
    cursor = None
    # The sweeper must not see the keys of an ended etcd lease: it might delete them one by one.
    if operation.limit and lease.listed and not (lease.ended and leases.etcd):
        start, end = LEASES + home + operation.cursor + b"\0", LEASES + group_end(home)
        pairs, last = store.page(start, end, limit=operation.limit, bytes_max=SCAN_BYTES_MAX)
        cursor = None if last is None else last.removeprefix(LEASES + home)
        for _, record in pairs:
            _, key = parse_entry(record)
            (keys if leases.holds(lease.id, prefix + key) else unverified).append(key)
    timers = leases.timers
    return LeaseInfo(lease.id, lease.ttl_ms, timers.left_ms(home), lease.owner, timers.serial, keys, unverified, cursor)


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

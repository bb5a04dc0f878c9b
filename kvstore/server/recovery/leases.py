"""Restores the rule that every attached key is on its lease's list (state/leases.py), with ordinary log commands.

A key that is not listed would never be deleted. Either its shard or the lease's has lost writes, so one of the two
logs can be extended. Run this after transactions.py, which decides the attachments that are still prepared.

Invariant: a key is deleted only if its lease is over, or if a lost write had already replaced or deleted it.
"""

from hashlib import blake2b

from kvstore.base.limits import SESSION_BYTES, STAMP_AHEAD_MS_MAX, TTL_MS_MAX
from kvstore.operations import LeasedPut, Txn
from kvstore.operations.clipping import contains
from kvstore.operations.leases import DeleteLeased, GrantLease, RevokeLease, home_key
from kvstore.operations.two_phase import Attempt, Prepare, Resolve
from kvstore.server.recovery.findings import Finding, listing
from kvstore.server.recovery.keyspace import Keyspace, Shard

ENTRY_KEYS = 100


def check_leases(keyspace: Keyspace) -> None:
    attached: dict[int, dict[bytes, int]] = {}  # by lease and key: the revision, or 0 if the write is still prepared
    listed: dict[int, set[bytes]] = {}
    for shard in keyspace.shards:
        for key, lease, revision in shard.seen.attached:
            attached.setdefault(lease, {})[key] = revision
        for lease, seen in shard.seen.leases.items():
            listed.setdefault(lease, set()).update(seen.keys)
        for key, lease in shard.committing:
            if lease and contains(*shard.range, home_key(lease)):
                listed.setdefault(lease, set()).add(key)
            elif lease:
                attached.setdefault(lease, {})[key] = 0
    for lease in sorted(attached.keys() | listed.keys()):
        home, keys, on_list = keyspace.shard_of(home_key(lease)), attached.get(lease, {}), listed.get(lease, set())
        if not _is_known(home):
            continue
        if unlisted := [key for key in sorted(keys.keys() - on_list) if _may_differ(home, keyspace.shard_of(key))]:
            _repair(keyspace, home, lease, {key: keys[key] for key in unlisted})
        gone = [key for key in sorted(on_list - keys.keys()) if _may_differ(home, keyspace.shard_of(key))]
        if gone and lease in home.seen.leases and not home.seen.leases[lease].ended:
            text = "it is alive without {}: lost in the recovery, unless replaced or deleted on purpose"
            _report(keyspace, home, lease, gone, text, repaired=False)
    unknown = [shard for shard in keyspace.shards if not _is_known(shard)]
    for shard in keyspace.recovered:
        shard.doubts.update(other.id for other in (keyspace.shards if shard in unknown else unknown))


def _is_known(shard: Shard) -> bool:
    return shard.known and shard.seen.all_leases


def _may_differ(home: Shard, other: Shard) -> bool:
    return other is not home and _is_known(other) and (home.recovered or other.recovered)


def _is_locked(shard: Shard, key: bytes, *, write: bool) -> bool:
    locks = (lock for part in shard.seen.parts if part.attempt.id not in shard.resolved for lock in part.locks)
    return any(contains(lock.start, lock.end, key) and (write or lock.exclusive) for lock in locks)


def _repair(keyspace: Keyspace, home: Shard, lease: int, unlisted: dict[bytes, int]) -> None:
    seen, keys = home.seen.leases.get(lease), list(unlisted)
    alive = seen is not None and not seen.ended
    if home.writable and (alive or seen is None) and not _is_locked(home, home_key(lease), write=seen is None):
        if alive:
            _enlist(home, lease, keys)
            _report(keyspace, home, lease, keys, "it had lost track of {}, which will again end with it")
        else:  # the sweeper then deletes the keys, whatever state their shards are in
            home.repairs.append([GrantLease(0, lease, TTL_MS_MAX)])
            _enlist(home, lease, keys)
            home.repairs.append([RevokeLease(0, lease)])
            _report(keyspace, home, lease, keys, "it no longer exists; deleting {}")
        return
    deleted, left = [], []
    for key, revision in unlisted.items():
        shard = keyspace.shard_of(key)
        if revision and shard.writable and not (alive and home.recovered) and not _is_locked(shard, key, write=True):
            shard.repairs.append([DeleteLeased(0, key, lease, revision)])
            deleted.append(key)
        else:
            left.append(key)
    if deleted:
        _report(keyspace, home, lease, deleted, "a lost write had replaced or deleted {}; deleting the old value")
    if left:
        _report(keyspace, home, lease, left, "it will NEVER delete {}: delete or rewrite by hand", repaired=False)


def _enlist(home: Shard, lease: int, keys: list[bytes]) -> None:
    """Commit only the home shard's part of a transaction that attaches the keys."""
    start, end = home_key(lease), home_key(lease) + b"\0"
    issued_at = home.seen.stamp + STAMP_AHEAD_MS_MAX + 1  # above the floor, whatever the repairs evict
    for first in range(0, len(keys), ENTRY_KEYS):
        name = blake2b(b"%d %d %d" % (home.seen.revision, lease, first), digest_size=SESSION_BYTES).digest()
        attempt = Attempt(name, None, 0, issued_at)
        txn = Txn(0, [], [LeasedPut(0, key, b"", lease) for key in keys[first : first + ENTRY_KEYS]])
        home.repairs.append([Prepare(0, start, end, attempt, txn), Resolve(0, start, end, attempt, "then")])


def _report(
    keyspace: Keyspace, home: Shard, lease: int, keys: list[bytes], text: str, *, repaired: bool = True
) -> None:
    finding = Finding(
        kind="lease",
        repaired=repaired,
        message=f"lease {lease}: {text.format(listing(keys))}",
        keyspace=keyspace.name,
        shards=tuple(sorted({home.id, *(keyspace.shard_of(key).id for key in keys)})),
        keys=tuple(keys),
        leases=(lease,),
    )
    keyspace.findings.append(finding)

"""Gives a standby the credentials, limits and settings of an archive's newest manifest.

Invariant: the standby's own credentials are neither replaced nor revoked. Its applier may be running with one.
"""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial

import msgspec

from kvstore.backups.archive.cuts import ClusterManifest
from kvstore.backups.backup.manifest import TIME_OFFSET
from kvstore.backups.restore.scope import SAME_OFFSET_MS, placement_settings, restore_settings
from kvstore.backups.standby.ledger import Ledger, patiently
from kvstore.base import documents
from kvstore.base.limits import FACTOR_PREFIX
from kvstore.base.policy_document import PolicyDocument, TenantEntry

ENTRIES_AT_ONCE = 10  # even with the largest grants and removed grants, they fit in one request


async def read_policy(ledger: Ledger) -> PolicyDocument:
    return msgspec.convert(await ledger.get("/v1/policy", object), PolicyDocument)


async def copy_policy(
    ledger: Ledger, manifest: ClusterManifest, keyspaces: Mapping[str, documents.Keyspace], kept: Sequence[str]
) -> None:
    """Raises CommandFailed."""
    own, wanted = await read_policy(ledger), manifest.policy
    credentials, valid = {one.name: one for one in own.credentials}, {*kept, *(one.name for one in wanted.credentials)}
    for names in _chunks(sorted(credentials.keys() - valid)):
        await ledger.change(revoked=names)
    for changed in _chunks(
        [one for one in wanted.credentials if one.name not in kept and credentials.get(one.name) != one]
    ):
        await ledger.change(credentials=changed)
    have, want = ({one.keyspace: one for one in policy.tenants} for policy in (own, wanted))
    pairs = [(have.get(name, TenantEntry(name)), want.get(name, TenantEntry(name))) for name in keyspaces]
    # A keyspace of another kind is about to be replaced.
    limits = [new for old, new in pairs if old != new and (old.kind, old.long_keys) == (new.kind, new.long_keys)]
    for entries in _chunks(limits):
        await ledger.change(limits=entries)


async def copy_settings(ledger: Ledger, manifest: ClusterManifest, keyspaces: Mapping[str, documents.Keyspace]) -> None:
    """Raises CommandFailed."""
    rows = (await ledger.get("/v1/settings", documents.Settings))["settings"]
    own = {row["name"]: row["value"] for row in rows if row["changed"]}
    wanted = {
        name: value
        for name, value in placement_settings(manifest.settings).items()
        if not name.startswith(FACTOR_PREFIX) or name.removeprefix(FACTOR_PREFIX) in keyspaces
    }
    changes = {name: wanted.get(name) for name in {**own, **wanted} if own.get(name) != wanted.get(name)}
    await patiently(partial(restore_settings, ledger.rest, changes))
    offset_ms = manifest.settings.get(TIME_OFFSET, 0)  # the deadlines of workflows and queues include it
    if abs(offset_ms - (await patiently(ledger.rest.routes)).get("time_offset_ms", 0)) > SAME_OFFSET_MS:
        await patiently(partial(ledger.rest.change, "POST", f"/v1/time/correct?offset_ms={offset_ms}"))


def _chunks[T](entries: Sequence[T]) -> Iterator[tuple[T, ...]]:
    return (tuple(entries[first : first + ENTRIES_AT_ONCE]) for first in range(0, len(entries), ENTRIES_AT_ONCE))

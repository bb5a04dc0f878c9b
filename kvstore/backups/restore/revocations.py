"""Applies an archive's later revocations to the credentials of the time that is restored.

Invariant: no token, role or grant works after a restore if the archive knows that it was withdrawn. Only the grants
           that went with the deletion of a keyspace come back with it.
"""

from collections.abc import Container, Iterable

from msgspec.structs import replace

from kvstore.backups.archive.cuts import ClusterManifest
from kvstore.backups.archive.histories import histories_in
from kvstore.backups.archive.retention import DELETED
from kvstore.backups.archive.view import ArchiveView
from kvstore.backups.backup.store import Store
from kvstore.base.policy_document import GRANTS_MAX, CredentialEntry, GrantEntry
from kvstore.remote.failure import CommandFailed
from kvstore.remote.reporting import note, warn


def unrevoked(location: Store, archive: ArchiveView, then: ClusterManifest) -> tuple[CredentialEntry, ...]:
    """`archive` is a history of `location`, and has the manifest `then`. Raises CommandFailed."""
    credentials, histories = then.policy.credentials, None
    while credentials:
        if damage := archive.cluster_damage():
            hint = "the newest revocations cannot be read; --no-credentials restores all else"
            raise CommandFailed("DAMAGED", damage, hint=hint)
        newest = archive.cluster_at()
        known = archive.last_with_policy(newest) if newest.only else newest
        if known is not None:
            ends = (span for span in archive.spans() if span.ended == DELETED and span.to_ms >= then.time_ms)
            deleted = {span.keyspace.name for span in ends}
            deleted |= set(then.keyspaces.values()).difference(known.keyspaces.values())
            credentials = as_of(credentials, known.policy.credentials, deleted)
        if not newest.successor:
            break
        histories = histories_in(location) if histories is None else histories
        if (following := histories.pop(newest.successor, None)) is None:
            break
        archive = ArchiveView(following)
    if revoked := {one.name for one in then.policy.credentials}.difference(one.name for one in credentials):
        note(f"left out the credentials that were revoked later: {', '.join(sorted(revoked)[:20])}")
    return credentials


def as_of(
    old: Iterable[CredentialEntry], newest: Iterable[CredentialEntry], deleted: Container[str]
) -> tuple[CredentialEntry, ...]:
    """Those of `old` that still exist, with their newest tokens. `deleted` has the keyspaces that have gone since."""
    current, kept = {one.name: one for one in newest}, []
    for one in old:
        if (now := current.get(one.name)) is None:
            continue
        if now.created_ms == one.created_ms:  # or else it was revoked, and another has taken its name
            grants = dict.fromkeys(left for grant in one.grants for left in _left_of(grant, now, deleted))
            if len(grants) > GRANTS_MAX:
                warn(f"credential {one.name} gets only {GRANTS_MAX} of its {len(grants)} remaining grants")
            now = replace(now, grants=tuple(grants)[:GRANTS_MAX])
        kept.append(now)
    return tuple(kept)


def _left_of(grant: GrantEntry, now: CredentialEntry, deleted: Container[str]) -> Iterable[GrantEntry]:
    """The part of an earlier grant that has not been withdrawn. An update may have replaced it with another."""
    if grant in now.grants or (grant.keyspace in deleted and not now.may_have_lost(grant)):
        return [grant]
    return filter(None, map(grant.shared_with, now.grants))

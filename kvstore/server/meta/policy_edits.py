"""Pure changes to the policy's credentials and tenants, and conversion to and from their JSON form.

Invariant: repeating a change has no further effect and raises no error, so a lost response can be retried.
Invariant: a token hash belongs to at most one credential.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import asdict, replace

from kvstore.base.errors import Conflict, Invalid, NotFound
from kvstore.base.policy_document import (
    ETCD_LIMITS,
    FIXED_SETTINGS,
    GRANTS_MAX,
    KIND_DEFAULTS,
    ONLY_ETCD,
    CredentialEntry,
    GrantEntry,
    TenantEntry,
)
from kvstore.server.meta.policy import Credential, Grant, Policy, Tenant

NO_CREDENTIAL = "there is no credential with that name"  # not quoted: a caller may pass the token by mistake
_HASHES = ("token_hash", "previous_hash")
_GRANTS = ("grants", "removed_grants")


def to_entry(credential: Credential) -> CredentialEntry:
    fields = asdict(credential)
    fields.update({name: fields[name].hex() for name in _HASHES})
    for name in _GRANTS:
        fields[name] = tuple(GrantEntry.of(one.keyspace, one.access, one.prefix) for one in fields[name])
    return CredentialEntry(**fields)


def from_entry(entry: CredentialEntry) -> Credential:
    fields = asdict(entry)
    fields.update({name: bytes.fromhex(fields[name]) for name in _HASHES})
    for name in _GRANTS:
        fields[name] = tuple(Grant(one.keyspace, one.access, one.prefix_bytes) for one in fields[name])
    return Credential(**fields)


def find(policy: Policy, name: str) -> Credential:
    if name not in policy.credentials:
        raise NotFound(NO_CREDENTIAL)
    return policy.credentials[name]


def add(policy: Policy, credentials: Iterable[Credential]) -> Policy:
    """Add the credentials whose names are not in use."""
    merged = {one.name: one for one in credentials} | policy.credentials
    owners: dict[bytes, str] = {}
    for one in merged.values():
        for digest in filter(None, (one.token_hash, one.previous_hash)):
            if owners.setdefault(digest, one.name) != one.name:
                raise Invalid(f"credentials {owners[digest]} and {one.name} have the same token")
    return replace(policy, credentials=merged)


def revoke(policy: Policy, name: str, created_ms: int) -> Policy:
    """`created_ms` keeps a retry from revoking a newer credential of the same name."""
    kept = {key: one for key, one in policy.credentials.items() if (key, one.created_ms) != (name, created_ms)}
    return replace(policy, credentials=kept)


def update(
    policy: Policy,
    name: str,
    created_ms: int,
    expires_ms: int | None,
    added: Sequence[GrantEntry] = (),
    removed: Sequence[GrantEntry] = (),
) -> Policy:
    """`created_ms` keeps a retry from changing a newer credential of the same name. None keeps the expiry."""
    changed = find(policy, name)
    if changed.created_ms != created_ms:
        raise Conflict(f"credential {name} was replaced by another request")
    if expires_ms is not None:
        until_ms = min(changed.previous_expires_ms, expires_ms or changed.previous_expires_ms)
        changed = replace(changed, expires_ms=expires_ms, previous_expires_ms=until_ms)
    if added or removed:
        changed = from_entry(change_grants(to_entry(changed), added, removed))
    return replace(policy, credentials={**policy.credentials, name: changed})


def change_grants(old: CredentialEntry, added: Sequence[GrantEntry], removed: Sequence[GrantEntry]) -> CredentialEntry:
    """Refuses a removal that would withdraw nothing, unless `added` names the grants that keep the access.

    The credential remembers its latest removals. That tells a repeated removal from a mistyped one, and keeps a restore
    from reviving them. Once that list is full it stays full, which shows that it may be incomplete.
    """
    added, removed = [one.normalized() for one in added], [one.normalized() for one in removed]
    kept = [one for one in old.grants if one not in removed]
    for gone in removed:
        if covering := [one for one in kept if one not in added and gone.shared_with(one) == gone]:
            raise Conflict(
                f"{old.name} would keep all access of {str(gone)!r} through {str(covering[0])!r}: remove that grant "
                "too, or add it in the same update to confirm that the access stays"
            )
        if gone not in old.grants and gone not in old.removed_grants:
            raise NotFound(f"{old.name} does not hold the grant {str(gone)!r}")
    grants = tuple(dict.fromkeys([*kept, *added]))
    if len(grants) > GRANTS_MAX:
        raise Invalid(f"a credential may have {GRANTS_MAX} grants; a pattern such as 'tenant-*' covers many keyspaces")
    history = [*(one for one in old.removed_grants if one not in removed), *dict.fromkeys(removed)]
    if len(history) < GRANTS_MAX:
        history = [one for one in history if one not in added]
    return replace(old, grants=grants, removed_grants=tuple(history[-GRANTS_MAX:]))


def remaining_access(new: CredentialEntry, added: Sequence[GrantEntry], removed: Sequence[GrantEntry]) -> Iterator[str]:
    """What a credential can still do of what its removed grants allowed, other than by the added ones."""
    if removed and new.role == "admin":
        yield f"{new.name} has the admin role, so it keeps access to every keyspace"
    named = {one.normalized() for one in added}
    for gone in removed:
        if others := [repr(str(one)) for one in new.grants if one not in named and gone.shared_with(one)]:
            yield f"{new.name} keeps part of the access of {str(gone)!r} through {', '.join(others)}"


def rotate(
    policy: Policy, name: str, old: bytes, new: bytes, grace_until_ms: int, expires_ms: int | None = None
) -> Policy:
    """An `expires_ms` of None keeps the expiry."""
    current = find(policy, name)
    if current.token_hash == new:
        return policy
    if current.token_hash != old:
        raise Conflict(f"the token of {name} was replaced by another request")
    previous = old if grace_until_ms else b""
    rotated = replace(current, token_hash=new, previous_hash=previous, previous_expires_ms=grace_until_ms)
    if expires_ms is not None:
        rotated = replace(rotated, expires_ms=expires_ms)
    return replace(policy, credentials={**policy.credentials, name: rotated})


def settings_of(tenant: Tenant | TenantEntry) -> dict[str, Any]:
    """Those that a keyspace of its kind has."""
    absent = ("keyspace",) if tenant.kind == "etcd" else ("keyspace", *ETCD_LIMITS)
    return {field: getattr(tenant, field) for field in TenantEntry.__struct_fields__ if field not in absent}


def with_settings(name: str, old: Tenant, changes: Mapping[str, int | str]) -> Tenant:
    """Validates what a peer sent: one undecodable record would make the whole policy unreadable."""
    if changes.get("kind", old.kind) != "etcd" and changes.keys() & ETCD_LIMITS:
        raise Invalid(f"{name} is a standard keyspace; {ONLY_ETCD}")
    try:
        entry = msgspec.convert({**settings_of(old), **changes, "keyspace": name}, TenantEntry)
    except msgspec.ValidationError as error:
        raise Invalid(f"malformed keyspace settings: {error}") from None
    fields = settings_of(entry)
    etcd = fields.pop("kind") == "etcd"
    return replace(old, etcd=etcd, **fields)


def new_tenant(name: str, settings: Mapping[str, int | str]) -> Tenant:
    """Omitted settings take the defaults of the keyspace's kind. Raises Invalid."""
    return with_settings(name, Tenant(), {**KIND_DEFAULTS.get(str(settings.get("kind")), {}), **settings})


def set_limits(policy: Policy, entries: Iterable[TenantEntry], numbers: Mapping[str, int]) -> Policy:
    tenants = dict(policy.tenants)
    for entry in entries:
        number = numbers.get(entry.keyspace)
        if number is None or tenants.get(number, Tenant()).deleted:
            raise NotFound(f"there is no keyspace {entry.keyspace!r}")
        old = tenants.get(number, Tenant())
        if entry.kind == "etcd" and not old.etcd:
            raise Conflict(f"keyspace {entry.keyspace} must be an etcd keyspace, but was created as a standard one")
        if entry.long_keys and not old.long_keys:
            raise Conflict(f"keyspace {entry.keyspace} needs long keys, but was created without them")
        kept = FIXED_SETTINGS if entry.kind == old.kind else ("kind", *KIND_DEFAULTS[old.kind])
        changes = {field: value for field, value in settings_of(entry).items() if field not in kept}
        tenants[number] = with_settings(entry.keyspace, old, changes)
    return replace(policy, tenants=tenants)


def set_marks(policy: Policy, number: int, **marks: bool) -> Policy:
    """`marks` are `restoring` and `restored_copy`."""
    tenants = {**policy.tenants, number: replace(policy.tenants.get(number, Tenant()), **marks)}
    return replace(policy, tenants={key: one for key, one in tenants.items() if one != Tenant()})


def restrictions(name: str, old: Tenant, new: Tenant) -> Iterator[str]:
    """What a keyspace's applications lose by its new settings, whatever its usage."""
    if new.suspended and not old.suspended:
        yield f"keyspace {name} refuses reads, writes and renewals, so any leases will expire with their keys and locks"
    if old.history_seconds and not new.history_seconds:
        yield f"the history of keyspace {name} is discarded, so past reads, rewinds and resumed watches will fail"
    elif new.history_seconds < old.history_seconds or (new.history_seconds and new.history_bytes < old.history_bytes):
        yield f"keyspace {name} discards history beyond the new limit, which watches, past reads and rewinds then lack"
    if new.max_txn_ops < old.max_txn_ops or new.max_request_bytes < old.max_request_bytes:
        yield f"keyspace {name} now refuses etcd requests of a size that it accepted before"


def limits_by_name(policy: Policy, numbers: Mapping[str, int]) -> tuple[TenantEntry, ...]:
    """Omits deleted keyspaces and those with default settings."""
    return tuple(
        TenantEntry(name, **settings_of(tenant))
        for name, number in sorted(numbers.items())
        if (tenant := replace(policy.tenants.get(number, Tenant()), restoring=False, restored_copy=False)) != Tenant()
        and not tenant.deleted
    )

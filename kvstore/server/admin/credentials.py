"""Creates, lists, updates, rotates and revokes credentials, and exports and imports the policy, through any node.

Invariant: the node that receives the request generates the token. Only its hash is sent to the meta leader.
Invariant: every request to the leader is idempotent, and is retried when its outcome is unknown.
Invariant: a node without authentication issues and imports no credentials. Anyone could plant one there, and it would
           stay valid once authentication is turned on.
"""

import secrets
from collections.abc import Iterator, Sequence

import msgspec

from kvstore.base import documents
from kvstore.base.documents.fields import warned
from kvstore.base.errors import Conflict, Forbidden, Invalid, Timeout, Unavailable
from kvstore.base.ids import META_SHARD
from kvstore.base.limits import BATCH_OPERATIONS_MAX, KIB
from kvstore.base.policy_document import (
    CredentialEntry,
    CredentialUpdate,
    Grants,
    NewCredential,
    PolicyDocument,
    TenantEntry,
)
from kvstore.base.versions import Feature
from kvstore.server.admin.access import NodeAccess
from kvstore.server.admin.keyspaces import KeyspaceAdmin
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.calls import META_SECONDS_MAX
from kvstore.server.admin.peers.rpc import AdminCall
from kvstore.server.admin.policy import PolicyAdmin
from kvstore.server.meta import policy_edits as edits
from kvstore.server.meta.policy import Credential, Policy, Tenant, hash_token
from kvstore.server.recovery.findings import listing
from kvstore.server.replica.environment import Environment

TOKEN_PREFIX = "kvs_"  # recognizable by secret scanners, and never mistaken for a command-line option
ATTEMPTS = 3
CHUNK_BYTES = 256 * KIB  # of an import, per request to the leader


class CredentialAdmin:
    """Implements `service.protocol.Credentials`."""

    def __init__(
        self, environment: Environment, node: NodeAccess, policy: PolicyAdmin, keyspaces: KeyspaceAdmin
    ) -> None:
        self._environment = environment
        self._node = node
        self._policy = policy
        self._keyspaces = keyspaces
        self.handlers = [
            calls.add_credentials.handled_by(self._add_here),
            calls.revoke_credential.handled_by(self._revoke_here),
            calls.rotate_token.handled_by(self._rotate_here),
            calls.set_credential_expiry.handled_by(self._update_here),
            calls.import_limits.handled_by(self._import_limits_here),
        ]

    # -- on any node -------------------------------------------------------------------------------------------------

    async def all(self) -> list[documents.Credential]:
        return [self._describe(one) for _, one in sorted((await self._refresh()).credentials.items())]

    async def create(self, new: NewCredential) -> documents.IssuedToken:
        self._require_authentication()
        await self._refresh()
        if new.has_flexible_grants:
            self._environment.cluster_version.require(Feature.FLEXIBLE_GRANTS)
        token = None if new.certificate else _new_token()
        now_ms = self._environment.cluster_time.clock.wall_ms()
        entry = CredentialEntry(
            name=new.name,
            grants=tuple(dict.fromkeys(new.grants)),
            role=new.role,
            certificate=new.certificate,
            token_hash=hash_token(token).hex() if token else "",
            created_ms=now_ms,
            expires_ms=_time_after(now_ms, new.expires_seconds),
        )
        if (await self._commit(calls.add_credentials(entries=[entry]))).skipped:
            raise Conflict(f"credential {new.name} already exists; rotate or revoke it")
        return {**self._describe(edits.from_entry(entry)), "token": token}

    async def revoke(self, name: str) -> documents.Revoked:
        current = edits.find(await self._refresh(), name)
        await self._commit(calls.revoke_credential(name=name, created_ms=current.created_ms))
        return {"name": name, "revoked": True}

    async def update(self, name: str, update: CredentialUpdate) -> documents.UpdatedCredential:
        """The token stays. The leader applies the difference, so concurrent updates of other grants are kept."""
        self._require_authentication()
        current = edits.find(await self._refresh(), name)
        added, removed, expires_ms = update.add_grants, update.remove_grants, None
        if added or removed:
            self._environment.cluster_version.require(Feature.FLEXIBLE_GRANTS)
        if update.expires_seconds is not msgspec.UNSET:
            expires_ms = _time_after(self._environment.cluster_time.clock.wall_ms(), update.expires_seconds)
        row = await self._commit(
            calls.set_credential_expiry(
                name=name, created_ms=current.created_ms, expires_ms=expires_ms, added=added, removed=removed
            )
        )
        new = _decode({"name": name, "role": row["role"], "grants": row["grants"]}, CredentialEntry)
        return {**row, **warned(edits.remaining_access(new, added, removed))}

    async def rotate(
        self, name: str, grace_seconds: int, expires_seconds: int | msgspec.UnsetType | None = msgspec.UNSET
    ) -> documents.IssuedToken:
        """A token that has already expired gets no grace period."""
        self._require_authentication()
        current = edits.find(await self._refresh(), name)
        now_ms = self._environment.cluster_time.clock.wall_ms()
        if not current.token_hash:
            raise Conflict(f"credential {name} has no token; issue a new client certificate instead")
        expired = 0 < current.expires_ms <= now_ms
        expires_ms = None
        if expires_seconds is not msgspec.UNSET:
            expires_ms = _time_after(now_ms, expires_seconds)
        elif expired:
            raise Conflict(f"credential {name} has expired; rotate it with a new expiry (--expires)")
        token = _new_token()
        until_ms = 0 if expired else _time_after(now_ms, grace_seconds)
        call = calls.rotate_token(
            name=name,
            old=current.token_hash.hex(),
            new=hash_token(token).hex(),
            grace_until_ms=min(until_ms, (current.expires_ms if expires_ms is None else expires_ms) or until_ms),
            expires_ms=expires_ms,
        )
        rotated = await self._commit(call)
        return {**rotated, "token": token}

    async def export_policy(self) -> PolicyDocument:
        policy = await self._refresh()
        credentials = tuple(edits.to_entry(one) for _, one in sorted(policy.credentials.items()))
        return PolicyDocument(credentials, edits.limits_by_name(policy, await self._numbers()))

    async def import_policy(self, document: PolicyDocument, *, dry_run: bool) -> documents.PolicyImported:
        """Existing credentials are kept, so an import cannot undo a rotation or lock out its own caller."""
        if document.credentials:
            self._require_authentication()
        credentials = [edits.from_entry(one) for one in document.credentials]
        # A large import takes several commits, so check all of it first.
        old, numbers = await self._refresh(), await self._numbers()
        if any(one.has_flexible_grants for one in document.credentials):
            self._environment.cluster_version.require(Feature.FLEXIBLE_GRANTS)
        merged = edits.set_limits(edits.add(old, credentials), document.tenants, numbers)
        if dry_run:
            return {"skipped": _skipped(merged, credentials)}
        skipped = []
        for chunk in _chunks(document.credentials):
            skipped += (await self._commit(calls.add_credentials(entries=chunk))).skipped
        for limits in _chunks(document.tenants):
            await self._commit(calls.import_limits(entries=limits))
        return {"skipped": skipped, **warned(self._import_effects(old, merged, numbers))}

    def _import_effects(self, old: Policy, new: Policy, numbers: dict[str, int]) -> Iterator[str]:
        added = [one for name, one in sorted(new.credentials.items()) if name not in old.credentials]
        if valid := [one.name for one in added if not self._describe(one)["expired"]]:
            yield f"these credentials are valid as they were saved, even if revoked or rotated since: {listing(valid)}"
        for name, number in sorted(numbers.items()):
            yield from edits.restrictions(name, old.tenants.get(number, Tenant()), new.tenants.get(number, Tenant()))

    def _require_authentication(self) -> None:
        if not self._environment.config.root_tokens:
            raise Forbidden(
                f"authentication is off on node {self._environment.config.name}, so it does not issue or import "
                "credentials: start the nodes with --root-token-file"
            )

    async def _refresh(self) -> Policy:
        """Return the leader's policy."""
        return await self._policy.refresh(META_SECONDS_MAX)

    async def _commit[R](self, call: AdminCall[R]) -> R:
        for _ in range(ATTEMPTS):
            try:
                return await self._node.at_leader(META_SHARD, call)
            except (Timeout, Unavailable) as error:  # Unavailable also stands for a lost response
                cause = error.message
        raise Timeout(f"{cause}; the change may have been applied")

    async def _numbers(self) -> dict[str, int]:
        return {row["name"]: row["number"] for row in await self._keyspaces.all()}

    def _describe(self, credential: Credential) -> documents.Credential:
        """The public fields: never a hash."""
        now_ms = self._environment.cluster_time.clock.wall_ms()
        return {
            "name": credential.name,
            "role": credential.role,
            "grants": msgspec.to_builtins(edits.to_entry(credential).grants),
            "certificate": credential.certificate,
            "created_ms": credential.created_ms,
            "expires_ms": credential.expires_ms or None,
            "expired": 0 < credential.expires_ms <= now_ms,
            "grace_until_ms": credential.previous_expires_ms if credential.previous_expires_ms > now_ms else None,
        }

    # -- on the meta leader ------------------------------------------------------------------------------------------

    async def _add_here(self, *, entries: list[CredentialEntry]) -> calls.Added:
        credentials = [edits.from_entry(one) for one in entries]
        changed = await self._policy.change(lambda policy: edits.add(policy, credentials))
        return calls.Added(_skipped(changed, credentials))

    async def _revoke_here(self, *, name: str, created_ms: int) -> None:
        await self._policy.change(lambda policy: edits.revoke(policy, name, created_ms))

    async def _update_here(
        self, *, name: str, created_ms: int, expires_ms: int | None, added: Grants = (), removed: Grants = ()
    ) -> documents.Credential:
        _decode({"name": name, "expires_ms": expires_ms or 0}, CredentialEntry)
        changed = await self._policy.change(
            lambda policy: edits.update(policy, name, created_ms, expires_ms, added, removed)
        )
        return self._describe(changed.credentials[name])

    async def _rotate_here(
        self, *, name: str, old: str, new: str, grace_until_ms: int, expires_ms: int | None = None
    ) -> documents.Credential:
        fields = {"name": name, "token_hash": new, "previous_hash": old, "previous_expires_ms": grace_until_ms}
        if expires_ms is not None:
            fields["expires_ms"] = expires_ms
        checked = edits.from_entry(_decode(fields, CredentialEntry))
        changed = await self._policy.change(
            lambda policy: edits.rotate(
                policy, name, checked.previous_hash, checked.token_hash, grace_until_ms, expires_ms
            )
        )
        return self._describe(changed.credentials[name])

    async def _import_limits_here(self, *, entries: list[TenantEntry]) -> None:
        numbers = await self._numbers()
        await self._policy.change(lambda policy: edits.set_limits(policy, entries, numbers))


def _new_token() -> str:
    return TOKEN_PREFIX + secrets.token_urlsafe(32)


def _time_after(now_ms: int, seconds: int | None) -> int:
    """0, which stands for no time, if there is no duration."""
    return now_ms + 1_000 * seconds if seconds else 0


def _skipped(policy: Policy, credentials: Sequence[Credential]) -> list[str]:
    """The names that a different credential holds. An identical one comes from an earlier attempt."""
    return [one.name for one in credentials if policy.credentials[one.name] != one]


def _decode[T](value: object, kind: type[T]) -> T:
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise Invalid(f"malformed policy change: {error}") from None


def _chunks[T](entries: Sequence[T]) -> Iterator[list[T]]:
    chunk: list[T] = []
    size = 0
    for entry in entries:
        chunk.append(entry)
        size += len(msgspec.json.encode(entry))
        if size >= CHUNK_BYTES or len(chunk) == BATCH_OPERATIONS_MAX - 1:  # one operation writes the version
            yield chunk
            chunk, size = [], 0
    if chunk:
        yield chunk

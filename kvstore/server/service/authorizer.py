"""Checks data access against the caller's grants, and hides the keyspaces that it has no grant for.

Invariant: a denial carries no routes, and names no keyspace or key that the caller does not know.
"""

from collections.abc import Callable, Mapping, Sequence

from kvstore.base.errors import Forbidden, KeyspaceSuspended, KVError, NotFound, Unavailable
from kvstore.base.ids import SYSTEM_KEYSPACE
from kvstore.operations import Mutation, ReadOperation
from kvstore.operations.traits import PUBLIC
from kvstore.server.meta.policy import Access, Tenant
from kvstore.server.service import shown
from kvstore.server.service.authenticator import Authenticator, Caller
from kvstore.server.service.denials import NO_GRANT, lacks_grant
from kvstore.server.service.key_view import KeyView
from kvstore.server.service.lease_owners import Owned, set_owner
from kvstore.server.service.principal import Principal, has_restore
from kvstore.wire.stream import Routes


def _denial(
    caller: Caller, principal: Principal, keyspace: str, operations: Sequence[Mutation | ReadOperation]
) -> Forbidden:
    """A peer may have added keys to its caller's request. A frame names its keyspace only by number."""
    if caller.peer or not PUBLIC.issuperset(map(type, operations)):
        return Forbidden(NO_GRANT)
    need = principal.lacking(keyspace, operations)
    assert need is not None
    return lacks_grant(keyspace if principal.sees(keyspace) else None, need)


class Authorizer:
    """The checks raise Unauthenticated, Forbidden, or Unavailable if this node cannot decide yet."""

    def __init__(self, authenticator: Authenticator, keyspaces: Callable[[], Mapping[str, int]]) -> None:
        self._authenticator = authenticator
        self._keyspaces = keyspaces
        self._names: dict[int, str] = {}

    def check_batch(
        self, caller: Caller, keyspace: int, operations: Sequence[Mutation | ReadOperation], *, write: bool
    ) -> None:
        try:
            if keyspace == SYSTEM_KEYSPACE:
                raise Forbidden("the system keyspace is reserved for the store")
            principal = self._authenticator.principal(caller)
            if principal.role != "admin" and not principal.allows(self._known(keyspace), operations):
                raise _denial(caller, principal, self._known(keyspace), operations)
        except KVError as error:
            action = f"{'write' if write else 'read'} {self._name(keyspace) or keyspace}"
            self._authenticator.denied(caller, action, error)
            raise
        self._authenticator.count_anonymous(caller)

    def bind_leases(self, caller: Caller, keyspace: int, owned: Sequence[Owned], *, write: bool) -> None:
        """Restrict admitted operations to the caller's leases, in place."""
        principal = self._authenticator.principal(caller)
        if principal.role == "admin" or principal.covers(name := self._known(keyspace), "admin"):
            return set_owner(owned, principal.name, admin=True)
        access: Access = "write" if write else "read"
        prefixes = principal.prefixes(name, access) if not principal.covers(name, access) else ()
        return set_owner(owned, principal.name, admin=False, prefixes=prefixes)

    def check_range(self, caller: Caller, keyspace: str, access: Access, start: bytes, end: bytes) -> None:
        try:
            if not self._authenticator.principal(caller).covers(keyspace, access, start, end):
                raise lacks_grant(keyspace, (access, start, end))
        except KVError as error:
            self._authenticator.denied(caller, f"{access} {keyspace}", error)
            raise

    def principal(self, caller: Caller) -> Principal | None:
        """The same object until the policy changes, or None if the caller is not authenticated."""
        try:
            return self._authenticator.principal(caller)
        except KVError:
            return None

    def may_back_up(self, caller: Caller, keyspace: int | None) -> bool:
        """`keyspace` is None for an unknown shard. Only the admin role can back up a suspended keyspace."""
        principal = self._authenticator.principal(caller)
        if keyspace == SYSTEM_KEYSPACE:
            return False
        if principal.role == "admin":
            return True
        if keyspace is None:
            raise NotFound("this node does not know that shard")
        allowed = principal.covers(self._known(keyspace), "read")
        if allowed and self._tenant(keyspace).suspended:  # a backup does not pass the gate
            raise KeyspaceSuspended("the keyspace is suspended; only the admin role can back it up")
        return allowed

    def may_restore(self, caller: Caller, keyspace: int) -> bool:
        principal = self._authenticator.principal(caller)
        return principal.role == "admin" or principal.covers(self._known(keyspace), "admin")

    def audit_restore(self, caller: Caller, keyspace: int, operations: Sequence[Mutation | ReadOperation]) -> None:
        if has_restore(operations):
            action = f"restore {self._name(keyspace) or keyspace}"
            self._authenticator.audit.record("restore", principal=caller.name, address=caller.address, action=action)

    def view(self, caller: Caller, keyspace: int) -> KeyView | None:
        """None if the caller sees every key. So does a peer, which shows its own caller no more than it may see."""
        principal = self._authenticator.principal(caller)
        return None if principal.role == "admin" or caller.peer else principal.view(self._name(keyspace) or "")

    def visible(self, caller: Caller, routing: Routes) -> Routes:
        return shown.keyspaces(self._authenticator.principal(caller), routing)

    def _name(self, keyspace: int) -> str | None:
        numbers = self._keyspaces()
        if numbers.get(self._names.get(keyspace, "")) != keyspace:
            self._names = {number: name for name, number in numbers.items()}
        return self._names.get(keyspace)

    def _tenant(self, keyspace: int) -> Tenant:
        policy = self._authenticator.policy.current
        return Tenant() if policy is None else policy.tenants.get(keyspace, Tenant())

    def _known(self, keyspace: int) -> str:
        if (name := self._name(keyspace)) is not None:
            return name
        if self._tenant(keyspace).deleted:
            raise NotFound("the keyspace has been deleted")
        raise Unavailable("this node does not know the keyspace yet")

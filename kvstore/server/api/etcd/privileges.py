"""Authorizes and audits the maintenance RPCs, which do not pass the service's gate as operations.

Invariant: only the admin role writes `admin` lines, so a tenant cannot use up their rate limit.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from kvstore.base.errors import Forbidden, KVError
from kvstore.server.api.etcd.rpc import Call, RpcError
from kvstore.server.meta.policy import Access
from kvstore.server.service.authenticator import Authenticator

SERVICE = "/etcdserverpb.Maintenance/"


class Privileges:
    def __init__(self, authenticator: Authenticator) -> None:
        self._authenticator = authenticator

    def has_admin_role(self, call: Call) -> bool:
        return self._authenticator.principal(call.caller).role == "admin"

    def covers(self, call: Call, access: Access) -> bool:
        return self._authenticator.principal(call.caller).covers(call.keyspace, access)

    @contextmanager
    def require(self, call: Call, rpc: str, access: Access) -> Iterator[dict[str, str]]:
        """Raises Forbidden without that access to the whole keyspace. Yields the fields of the audit line."""
        authenticator, caller = self._authenticator, call.caller
        if not self.covers(call, access):
            denial = Forbidden(f"this requires {access} access to the whole keyspace")
            authenticator.denied(caller, SERVICE + rpc, denial)
            raise denial
        is_admin = self.has_admin_role(call)
        fields = {"action": SERVICE + rpc, "keyspace": call.keyspace}
        try:
            yield fields
            fields.setdefault("outcome", "OK")
        except (KVError, RpcError) as error:
            fields["outcome"] = error.code.name if isinstance(error, KVError) else error.status.name
            raise
        finally:
            fields.setdefault("outcome", "unknown")
            if authenticator.enabled or authenticator.audit.path is not None:
                authenticator.audit.record(
                    "admin" if is_admin else "maintenance", principal=caller.name, address=caller.address, **fields
                )

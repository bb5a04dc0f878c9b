"""Decides whether a batch of operations may proceed.

Invariant: the gate runs before a write is proposed, never in apply, so its refusals are definite.
Invariant: no caller reads or writes the system keyspace, which holds the credentials.
Invariant: only peers send operations that are not in `traits.PUBLIC`. A node never forwards a client's, because it
           admits a frame before forwarding it.
Invariant: a keyspace that is being restored admits only a restore, and the pins of backups, which copy its mark.
"""

from collections.abc import Sequence

from kvstore.base.errors import Forbidden, KeyspaceRestoring, KeyspaceSuspended, NotActive
from kvstore.base.ids import SYSTEM_KEYSPACE
from kvstore.operations import Mutation, ReadOperation
from kvstore.operations.snapshots import RenewSnapshot, TakeSnapshot
from kvstore.operations.traits import PUBLIC
from kvstore.server.quotas.latency import Sample
from kvstore.server.service.authenticator import ANONYMOUS, Caller
from kvstore.server.service.authorizer import Authorizer
from kvstore.server.service.delete_audit import DeleteAudit
from kvstore.server.service.tenants import Tenants


class Gate:
    def __init__(
        self,
        tenants: Tenants | None = None,
        *,
        authorizer: Authorizer | None = None,
        delete_audit: DeleteAudit | None = None,
    ) -> None:
        self.tenants = tenants or Tenants.unlimited()
        self.authorizer = authorizer  # None if authentication is off
        self.delete_audit = delete_audit

    def admit(
        self, keyspace: int, operations: Sequence[Mutation | ReadOperation], *, write: bool, caller: Caller = ANONYMOUS
    ) -> Sample | None:
        """Raises KVError if the batch is not allowed. Returns a Sample if it is to be timed."""
        forwarded = caller.peer  # a verified peer has already admitted this batch
        if not PUBLIC.issuperset(map(type, operations)):
            if not forwarded:
                raise Forbidden("only the nodes of the cluster may send this operation")
        elif self.authorizer is not None:
            self.authorizer.check_batch(caller, keyspace, operations, write=write)
            if write and not forwarded:
                self.authorizer.audit_restore(caller, keyspace, operations)
        if keyspace == SYSTEM_KEYSPACE:
            raise Forbidden("the system keyspace is reserved for the store")
        if not forwarded:
            try:
                try:
                    return self.tenants.admit(keyspace, operations, write=write)
                except KeyspaceRestoring:
                    if not (self._is_restore(caller, keyspace) or self._is_backup(caller, keyspace, operations)):
                        raise
                    return self.tenants.admit(keyspace, operations, write=write, unfinished=True)
            except KeyspaceSuspended, NotActive:  # an administrator can still back it up
                if not self._is_backup(caller, keyspace, operations):
                    raise
                if self.tenants.is_standby:  # it may be between two cuts
                    raise
        return None

    def _is_restore(self, caller: Caller, keyspace: int) -> bool:
        return caller.restores and (self.authorizer is None or self.authorizer.may_restore(caller, keyspace))

    def _is_backup(self, caller: Caller, keyspace: int, operations: Sequence[Mutation | ReadOperation]) -> bool:
        """A backup needs only a snapshot from the gate."""
        pins_only = all(isinstance(one, TakeSnapshot | RenewSnapshot) for one in operations)
        return pins_only and (self.authorizer is None or self.authorizer.may_back_up(caller, keyspace))

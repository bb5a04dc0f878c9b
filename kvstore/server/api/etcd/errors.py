"""etcd's errors, and the translation of the store's errors into them. Clients match the exact texts.

Invariant: an unknown outcome is always "request timed out", which is how etcd reports one. Clients may resend a write
           after "no leader", "too many requests" or "invalid auth token", so only a definite failure becomes those.
Invariant: "no leader" is said only while this node knows none. A request that was not served although there is a
           leader has timed out, as it does in an overloaded etcd.
"""

from typing import NamedTuple

from kvstore.base.errors import Code, CorruptAlarm, KeyspaceSuspended, KVError, LeaseNotFound, OnlyCopyDamaged
from kvstore.operations import Failure
from kvstore.operations import etcd as etcd_operations
from kvstore.server.api.etcd.rpc import Call, RpcError, Status


class EtcdError(NamedTuple):
    """Calling it makes a new exception: `raise EMPTY_KEY()`."""

    status: Status
    message: str

    def __call__(self) -> RpcError:
        return RpcError(self.status, self.message, self)


EMPTY_KEY = EtcdError(Status.INVALID_ARGUMENT, "etcdserver: key is not provided")
KEY_NOT_FOUND = EtcdError(Status.INVALID_ARGUMENT, "etcdserver: key not found")
VALUE_PROVIDED = EtcdError(Status.INVALID_ARGUMENT, "etcdserver: value is provided")
LEASE_PROVIDED = EtcdError(Status.INVALID_ARGUMENT, "etcdserver: lease is provided")
TOO_MANY_OPERATIONS = EtcdError(Status.INVALID_ARGUMENT, "etcdserver: too many operations in txn request")
DUPLICATE_KEY = EtcdError(Status.INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request")
INVALID_SORT = EtcdError(Status.INVALID_ARGUMENT, "etcdserver: invalid sort option")
TOO_LARGE = EtcdError(Status.INVALID_ARGUMENT, "etcdserver: request is too large")
COMPACTED = EtcdError(Status.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted")
FUTURE_REVISION = EtcdError(Status.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision")
NO_SPACE = EtcdError(Status.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded")
TOO_MANY_REQUESTS = EtcdError(Status.RESOURCE_EXHAUSTED, "etcdserver: too many requests")
LEASE_NOT_FOUND = EtcdError(Status.NOT_FOUND, "etcdserver: requested lease not found")
LEASE_EXISTS = EtcdError(Status.FAILED_PRECONDITION, "etcdserver: lease already exists")
LEASE_TTL_TOO_LARGE = EtcdError(Status.OUT_OF_RANGE, "etcdserver: too large lease TTL")
NO_LEADER = EtcdError(Status.UNAVAILABLE, "etcdserver: no leader")
KEYSPACE_UNKNOWN = EtcdError(Status.UNAVAILABLE, "kvstore: this node has not learned of the keyspace yet; try again")
NOT_LEADER = EtcdError(Status.FAILED_PRECONDITION, "etcdserver: not leader")
BAD_TRANSFEREE = EtcdError(Status.FAILED_PRECONDITION, "etcdserver: bad leader transferee")
CORRUPT = EtcdError(Status.DATA_LOSS, "etcdserver: corrupt cluster")
STOPPED = EtcdError(Status.UNAVAILABLE, "etcdserver: server stopped")
TIMED_OUT = EtcdError(Status.UNAVAILABLE, "etcdserver: request timed out")
AUTH_NOT_ENABLED = EtcdError(Status.FAILED_PRECONDITION, "etcdserver: authentication is not enabled")
AUTH_FAILED = EtcdError(Status.INVALID_ARGUMENT, "etcdserver: authentication failed, invalid user ID or password")
USER_EMPTY = EtcdError(Status.INVALID_ARGUMENT, "etcdserver: user name is empty")
INVALID_TOKEN = EtcdError(Status.UNAUTHENTICATED, "etcdserver: invalid auth token")
PERMISSION_DENIED = EtcdError(Status.PERMISSION_DENIED, "etcdserver: permission denied")

_BY_REASON = {
    etcd_operations.FUTURE_REVISION: FUTURE_REVISION,
    etcd_operations.KEY_NOT_FOUND: KEY_NOT_FOUND,
    LeaseNotFound.reason: LEASE_NOT_FOUND,
    CorruptAlarm.reason: CORRUPT,
    OnlyCopyDamaged.reason: EtcdError(Status.DATA_LOSS, "kvstore: the only replica is damaged; run `kvctl doctor`"),
    KeyspaceSuspended.reason: EtcdError(Status.PERMISSION_DENIED, "kvstore: the keyspace is suspended"),
}
_UNSERVED = (Code.NOT_LEADER, Code.STALE_ROUTE, Code.UNAVAILABLE)
_BY_CODE: dict[int, EtcdError] = {
    Code.TIMEOUT: TIMED_OUT,
    Code.SESSION_EXPIRED: TIMED_OUT,  # an earlier attempt may have been applied
    Code.TOO_LARGE: TOO_LARGE,
    Code.OVERLOADED: TOO_MANY_REQUESTS,
    Code.DISK_FULL: NO_SPACE,
    Code.UNAUTHENTICATED: INVALID_TOKEN,
    Code.FORBIDDEN: PERMISSION_DENIED,
    Code.COMPACTED: COMPACTED,
}


def shed(call: Call) -> RpcError:
    """Count a call as refused for lack of capacity, and return its error."""
    call.shed()
    return TOO_MANY_REQUESTS()


def rpc_error(error: KVError | Failure | RpcError, call: Call | None = None) -> RpcError:
    """An error that etcd does not have keeps its text. It is never NOT_FOUND, which clients take for a lost lease."""
    if isinstance(error, RpcError):
        return error
    if not error.definite:
        return TIMED_OUT()
    if known := _BY_REASON.get(error.reason) or _BY_CODE.get(error.code):
        return known()
    if error.code in _UNSERVED:
        if error.reason:  # such as a site that is not active
            return RpcError(Status.UNAVAILABLE, f"kvstore: {error.message}")
        return TIMED_OUT() if call is None or call.has_leader() else NO_LEADER()
    status = Status.INVALID_ARGUMENT if error.code == Code.INVALID else Status.FAILED_PRECONDITION
    return RpcError(status, f"kvstore: {error.message}")

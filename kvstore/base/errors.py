"""Error codes and their exceptions.

`CODES` is the single source for client retries, HTTP statuses and the documentation.

Invariant: an error is `definite` only if the operation did not and will not take effect.
Source: the definite/indefinite distinction follows Jepsen's Maelstrom; problem details are RFC 9457.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import IntEnum, StrEnum
from typing import Any, ClassVar


class Code(IntEnum):
    """The numbers are on the wire: never reuse one."""

    NOT_FOUND = 1
    CONFLICT = 2
    INVALID = 3
    TOO_LARGE = 4
    NOT_LEADER = 5
    STALE_ROUTE = 6
    UNAVAILABLE = 7
    TIMEOUT = 8
    OVERLOADED = 9
    DISK_FULL = 10
    SESSION_EXPIRED = 11
    DUPLICATE_NAME = 12
    UNAUTHENTICATED = 13
    FORBIDDEN = 14
    COMPACTED = 15


class Retry(StrEnum):
    NEVER = "never"  # the same request will be refused again
    REROUTE = "reroute"  # immediately, with the routes in the error
    BACKOFF = "backoff"  # the same request, after a pause


@dataclass(frozen=True, slots=True, kw_only=True)
class CodeInfo:
    """The properties of an error code."""

    code: Code
    http_status: int
    definite: bool  # the default; errors raised after the proposal override it
    retry: Retry
    retry_after_ms: int  # 0 = no delay
    meaning: str
    hint: str


def _row(
    code: Code, http_status: int, definite: bool, retry: Retry, retry_after_ms: int, meaning: str, hint: str
) -> CodeInfo:
    return CodeInfo(
        code=code,
        http_status=http_status,
        definite=definite,
        retry=retry,
        retry_after_ms=retry_after_ms,
        meaning=meaning,
        hint=hint,
    )


_ROWS = (
    _row(Code.NOT_FOUND, 404, True, Retry.NEVER, 0, "The key, shard or member does not exist.", "Check the name."),
    _row(Code.CONFLICT, 412, True, Retry.NEVER, 0, "The condition failed. The error includes the current value.",
         "Check the current value, then retry with its revision."),
    _row(Code.INVALID, 400, True, Retry.NEVER, 0, "The request is malformed or not supported.",
         "Correct the request."),
    _row(Code.TOO_LARGE, 413, True, Retry.NEVER, 0, "A key, value, batch or request exceeds its size limit.",
         "Split the request. GET /v1/limits lists the limits."),
    _row(Code.NOT_LEADER, 421, True, Retry.REROUTE, 0, "This replica is not the shard's leader.",
         "Send the request to the leader named in the error, or look it up with GET /v1/routes."),
    _row(Code.STALE_ROUTE, 409, True, Retry.REROUTE, 0, "The route is out of date: the shard was split or merged.",
         "Retry with the routes included in the error."),
    _row(Code.UNAVAILABLE, 503, True, Retry.BACKOFF, 100, "There is currently no leader or no quorum.",
         "Retry. If the error persists, run `kvctl status` to see which nodes are down."),
    _row(Code.TIMEOUT, 504, False, Retry.BACKOFF, 50, "The deadline expired. The operation may still take effect.",
         "Retry with the same Idempotency-Key (or session and sequence number), or read the key to check."),
    _row(Code.OVERLOADED, 429, True, Retry.BACKOFF, 100, "The node is overloaded and rejected the request.",
         "Reduce the request rate, and retry after the indicated delay."),
    _row(Code.DISK_FULL, 507, True, Retry.BACKOFF, 5_000, "The leader's disk is nearly full. It takes no new data.",
         "Delete keys or free disk space; writes resume automatically. `kvctl defrag` shrinks the files."),
    _row(Code.SESSION_EXPIRED, 410, True, Retry.NEVER, 0, "The write is too old for the store to detect a duplicate.",
         "If this was a retry, the write may have been applied: read the key to check. If it was the first "
         "attempt, resend it with a current timestamp."),
    _row(Code.DUPLICATE_NAME, 409, True, Retry.NEVER, 0, "Another node already uses this name.",
         "Choose another --name, or run `kvctl node remove NAME` if the old node is permanently gone."),
    _row(Code.UNAUTHENTICATED, 401, True, Retry.NEVER, 0, "Authentication failed.",
         "Send a valid token or client certificate. Between nodes, check the cluster secret."),
    _row(Code.FORBIDDEN, 403, True, Retry.NEVER, 0, "This operation is not permitted.",
         "GET /v1/whoami lists your grants. Web pages must be listed in --allowed-origins."),
    _row(Code.COMPACTED, 410, True, Retry.NEVER, 0, "The requested history has been compacted.",
         "Read the current state and continue from there. `kvctl keyspaces set NAME --history TIME` retains more."),
)  # fmt: skip

CODES: Mapping[Code, CodeInfo] = {row.code: row for row in _ROWS}
assert len(CODES) == len(Code)

REASONS: Mapping[str, CodeInfo] = {
    "rate_limited": replace(
        CODES[Code.OVERLOADED],
        meaning="The keyspace has reached its rate limit.",
        hint="Retry after the indicated delay, or raise the limit with `kvctl keyspaces set NAME --rate-limit N`.",
    ),
    "share_exceeded": replace(
        CODES[Code.OVERLOADED],
        retry_after_ms=1_000,
        meaning="The keyspace or caller already uses its share of watches, backups, buffers or open snapshots.",
        hint="Retry after the indicated delay, or use another node.",
    ),
    "quota_exceeded": replace(
        CODES[Code.DISK_FULL],
        meaning="The keyspace has reached its storage quota. It takes no new data, messages or runs.",
        hint="Delete keys, or raise the quota with `kvctl keyspaces set NAME --quota SIZE`.",
    ),
    "alarm_nospace": replace(
        CODES[Code.DISK_FULL],
        meaning="The keyspace has a NOSPACE alarm. Only reads and deletes are allowed.",
        hint="Run `etcdctl alarm disarm` or `kvctl keyspaces set NAME --disarm`.",
    ),
    "alarm_corrupt": replace(
        CODES[Code.DISK_FULL],
        meaning="The keyspace has a CORRUPT alarm. Only reads and lease renewals are allowed.",
        hint="Run `kvctl check`, then `etcdctl alarm disarm` or `kvctl keyspaces set NAME --disarm`.",
    ),
    "keyspace_suspended": replace(
        CODES[Code.FORBIDDEN],
        meaning="The keyspace is suspended.",
        hint="An administrator can run `kvctl keyspaces set NAME --resume`.",
    ),
    "keyspace_restoring": replace(
        CODES[Code.UNAVAILABLE],
        retry_after_ms=1_000,
        meaning="A restore or import into the keyspace has not finished.",
        hint="Let it finish, or open the keyspace as it is with `kvctl keyspaces end-restore NAME`.",
    ),
    "locked": replace(
        CODES[Code.OVERLOADED],
        retry_after_ms=5,
        meaning="A transaction or snapshot holds a lock on the key.",
        hint="Retry. If the error persists, run `kvctl status`: the transaction may be waiting for another shard.",
    ),
    "fence_lost": replace(
        CODES[Code.CONFLICT],
        meaning="The lock that fences this write is no longer held.",
        hint="Acquire the lock again, and reread the data that it protects.",
    ),
    "increment_refused": replace(
        CODES[Code.CONFLICT],
        meaning="A transaction increments a value that is not a decimal integer, or that could overflow 64 bits.",
        hint="Nothing was written. Check the key that the message names.",
    ),
    "other_arguments": replace(
        CODES[Code.CONFLICT],
        meaning="The id belongs to a workflow run that was started with other arguments.",
        hint="Use another id, or reuse_id once that run has finished.",
    ),
    "run_replaced": replace(
        CODES[Code.NOT_FOUND],
        meaning="The workflow run was deleted with its outcome, and another run has its id.",
        hint="Give each run its own id to keep its outcome. Omit ?run= to mean the current run.",
    ),
    "not_published_yet": replace(
        CODES[Code.NOT_FOUND],
        retry=Retry.BACKOFF,
        retry_after_ms=1_000,
        meaning="The workflow run has not published this value yet.",
        hint="Ask again, and add ?wait=SECONDS to wait for the value. A paused run must first be retried.",
    ),
    "never_published": replace(
        CODES[Code.NOT_FOUND],
        meaning="The workflow run has finished without publishing this value.",
        hint="Check the value's name, and look at the run's status and timeline.",
    ),
    "node_unhealthy": replace(
        CODES[Code.CONFLICT],
        meaning="The node is unhealthy, and would pass the leadership on at once.",
        hint="Choose another node, or run `kvctl doctor` and correct the cause.",
    ),
    "lease_not_found": replace(
        CODES[Code.NOT_FOUND],
        meaning="The lease does not exist: it has expired or was revoked.",
        hint="Grant a new lease, and write its keys again.",
    ),
    "only_copy_damaged": replace(
        CODES[Code.UNAVAILABLE],
        meaning="The request needs a damaged record, and the shard has no other replica.",
        hint="Run `kvctl doctor`: it names the damaged keys. A plain put or delete heals a key.",
    ),
    "upgrade_pending": replace(
        CODES[Code.UNAVAILABLE],
        meaning="The request needs a release that some member does not run yet.",
        hint="Finish the upgrade, and try again. `kvctl members` shows each node's version.",
    ),
    "not_active": replace(
        CODES[Code.UNAVAILABLE],
        meaning="The cluster is a standby, was demoted or replaced, or has yet to learn that it is the active site.",
        hint="Use the active site. `kvctl standby status` shows this cluster's role.",
    ),
    "not_one_moment": replace(
        CODES[Code.COMPACTED],
        meaning="A read of several shards at this past time could show only a part of a transaction.",
        hint="Read a range within one shard, or an archive. To accept that, add consistent=false or --no-consistent.",
    ),
    "invalid_resume_token": replace(
        CODES[Code.INVALID],
        meaning="The resume token is malformed, or belongs to another cluster, keyspace or key range.",
        hint="Pass a token from the same watch unchanged, or start a new watch with an initial listing.",
    ),
}


class KVError(Exception):
    """Base class of the store's errors. `definite` is true if the operation certainly had no effect."""

    code: ClassVar[Code] = Code.INVALID
    reason: ClassVar[str] = ""  # narrows the code; clients that do not know it act on the code alone

    def __init__(
        self,
        message: str = "",
        *,
        definite: bool | None = None,
        retry_after_ms: int | None = None,
        detail: Any = None,
    ) -> None:
        info = self.info
        super().__init__(message or info.meaning)
        self.message = message or info.meaning
        self.definite = info.definite if definite is None else definite
        self.retry_after_ms = info.retry_after_ms if retry_after_ms is None else retry_after_ms
        self.detail = detail

    @property
    def outcome(self) -> str:
        """Either "failed" (it did not and will not take effect) or "unknown" (it may)."""
        return "failed" if self.definite else "unknown"

    @property
    def info(self) -> CodeInfo:
        return REASONS.get(self.reason) or CODES[self.code]

    @property
    def is_final(self) -> bool:
        """Whether a request or watch that someone waits for ends with this error, instead of being retried."""
        return self.info.retry is Retry.NEVER


class NotFound(KVError):
    code = Code.NOT_FOUND


class Conflict(KVError):
    """`detail` is the current `operations.Found`, or None when the key is absent."""

    code = Code.CONFLICT


class Invalid(KVError):
    code = Code.INVALID


class TooLarge(KVError):
    code = Code.TOO_LARGE


class NotLeader(KVError):
    """`detail` is a tuple of `shards.Route` that names the likely leader."""

    code = Code.NOT_LEADER


class StaleRoute(KVError):
    """`detail` is a tuple of the current `shards.Route`s for the requested keys."""

    code = Code.STALE_ROUTE


class Unavailable(KVError):
    code = Code.UNAVAILABLE


class ReplicaStopped(Unavailable):
    """This node's replica cannot serve the read, but another one may. To clients it is a plain UNAVAILABLE."""


class UpgradePending(Unavailable):
    reason = "upgrade_pending"


class NotActive(Unavailable):
    reason = "not_active"


class KeyspaceRestoring(Unavailable):
    reason = "keyspace_restoring"


class OnlyCopyDamaged(ReplicaStopped):
    """No other replica can serve the request. Requests fail immediately, but background work keeps retrying."""

    reason = "only_copy_damaged"

    @property
    def is_final(self) -> bool:
        return True


class Timeout(KVError):
    code = Code.TIMEOUT


class Overloaded(KVError):
    code = Code.OVERLOADED


class DiskFull(KVError):
    code = Code.DISK_FULL
    keyspace: str | None = None  # of the refused write; set by the client


class SessionExpired(KVError):
    code = Code.SESSION_EXPIRED


class DuplicateName(KVError):
    code = Code.DUPLICATE_NAME


class Unauthenticated(KVError):
    code = Code.UNAUTHENTICATED


class Forbidden(KVError):
    code = Code.FORBIDDEN


class Compacted(KVError):
    code = Code.COMPACTED


class NotOneMoment(Compacted):
    reason = "not_one_moment"


class InvalidResumeToken(Invalid):
    reason = "invalid_resume_token"


class FenceLost(Conflict):
    reason = "fence_lost"


class IncrementRefused(Conflict):
    reason = "increment_refused"


class NodeUnhealthy(Conflict):
    reason = "node_unhealthy"


class Locked(Overloaded):
    reason = "locked"


class LeaseNotFound(NotFound):
    reason = "lease_not_found"


class RateLimited(Overloaded):
    reason = "rate_limited"
    keyspace: str | None = None  # of the refused request; set by the client


class ShareExceeded(Overloaded):
    reason = "share_exceeded"


class QuotaExceeded(DiskFull):
    reason = "quota_exceeded"


class NoSpaceAlarm(DiskFull):
    reason = "alarm_nospace"


class CorruptAlarm(DiskFull):
    """Has this code because clients treat it as a pause of writes that an operator ends."""

    reason = "alarm_corrupt"


class KeyspaceSuspended(Forbidden):
    reason = "keyspace_suspended"
    keyspace: str | None = None  # of the refused request; set by the client


ERRORS: Mapping[Code, type[KVError]] = {
    kind.code: kind
    for kind in (
        NotFound, Conflict, Invalid, TooLarge, NotLeader, StaleRoute, Unavailable, Timeout, Overloaded, DiskFull,
        SessionExpired, DuplicateName, Unauthenticated, Forbidden, Compacted,
    )
}  # fmt: skip
assert set(ERRORS) == set(Code)
_BY_REASON = {
    (kind.code, kind.reason): kind
    for kind in (
        RateLimited, ShareExceeded, QuotaExceeded, KeyspaceSuspended, InvalidResumeToken, Locked, LeaseNotFound,
        FenceLost, NoSpaceAlarm, CorruptAlarm, OnlyCopyDamaged, NodeUnhealthy, UpgradePending, NotActive,
        NotOneMoment, KeyspaceRestoring, IncrementRefused,
    )
}  # fmt: skip


def error_type(code: Code, reason: str = "") -> type[KVError]:
    """The exception for a code and reason from the wire. An unknown reason is ignored."""
    return _BY_REASON.get((code, reason)) or ERRORS[code]


class StorageFault(Exception):
    """A commit or fsync failed, or a record is corrupt. Never returned to clients.

    A failed commit stops the process, because a second fsync may report success for lost pages. A corrupt record stops
    only its replica.
    """


class DamagedRecord(StorageFault):
    """A stored record failed its checksum or is missing."""

    def __init__(self, text: str, *, data_key: bytes | None = None, file: str = "") -> None:
        """`data_key` is the full key, if the record holds shard data. `file` is empty for the state's."""
        super().__init__(text)
        self.data_key = data_key
        self.file = file


class StartRefused(Exception):
    """The node cannot start. The one-line message gives the cause and the next step."""


class NodeRemoved(StartRefused):
    """The node was a member, and never will be again with this data directory."""


class StartedTooEarly(StartRefused):
    """The same command may succeed later, so a supervisor should run it again."""

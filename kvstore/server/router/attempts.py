"""Classifies the response to one attempt: retry elsewhere, retry later, or final.

Invariant: an attempt that may have taken effect is retried only if repeating it is harmless.
"""

from msgspec.structs import replace

from kvstore.base.errors import CODES, Code, KVError, Locked, Retry, error_type
from kvstore.operations import Failure
from kvstore.server.state.exactly_once import KEY_REUSED
from kvstore.wire.stream import Refused, Results

_GIVEN_UP = frozenset({code for code in Code if CODES[code].retry == Retry.NEVER} | {Code.OVERLOADED, Code.DISK_FULL})
"""Codes for which a retry on this node would fail again or add to the load."""
_NOT_EXECUTED = frozenset({Code.OVERLOADED, Code.UNAVAILABLE, Code.STALE_ROUTE, Code.SESSION_EXPIRED})


def may_retry(code: Code | int, *, definite: bool, repeatable: bool) -> bool:
    """`repeatable`: a read, or a write in a session."""
    return code not in _GIVEN_UP and (definite or repeatable)


def moved(answer: Results) -> bool:
    """Whether every operation was refused because the shard's range changed, which is safe to retry."""
    return all([type(one) is Failure and one.code == Code.STALE_ROUTE for one in answer.results])


def locked(answer: Results | Refused) -> bool:
    """Whether every operation was refused because of a lock, which is safe to retry."""
    if isinstance(answer, Refused):
        return answer.reason == Locked.reason
    return all([type(one) is Failure and one.reason == Locked.reason for one in answer.results])


def misdated(answer: Results) -> bool:
    """Whether every operation was refused for its `issued_at`. (Its form was checked before it was proposed.)"""
    if KEY_REUSED in answer.results:
        return False
    codes = (Code.INVALID, Code.SESSION_EXPIRED)
    return all(type(one) is Failure and one.code in codes and one.definite and not one.reason for one in answer.results)


def in_doubt(answer: Results) -> Results:
    """The response to a write after an attempt with an unknown outcome.

    That attempt may have applied, or may still apply, the operations that this one did not execute.
    """
    results = [
        replace(one, definite=False) if type(one) is Failure and one.code in _NOT_EXECUTED else one
        for one in answer.results
    ]
    return replace(answer, results=results)


def settles(answer: Results | Refused, *, repeatable: bool) -> bool:
    """Whether the response is final."""
    if type(answer) is Results:
        return type(answer.results[0]) is not Failure or not (moved(answer) or locked(answer))
    assert type(answer) is Refused
    return not locked(answer) and not may_retry(answer.code, definite=answer.definite, repeatable=repeatable)


def error_of_failure(failure: Failure) -> KVError:
    return error_type(Code(failure.code), failure.reason)(failure.message, definite=failure.definite)


def error_of(refused: Refused) -> KVError:
    code = Code(refused.code)
    return error_type(code, refused.reason)(
        refused.message,
        definite=refused.definite,
        retry_after_ms=refused.retry_after_ms,
        detail=refused.routes if CODES[code].retry == Retry.REROUTE else None,
    )

"""Converts errors to RFC 9457 problem documents, using base/errors.CODES.

Invariant: `definite` is false exactly when the operation may have taken effect.
"""

from typing import Any

import msgspec
from aiohttp import web

from kvstore.base.errors import (
    CODES,
    ERRORS,
    Code,
    CodeInfo,
    Conflict,
    FenceLost,
    IncrementRefused,
    KVError,
    NotLeader,
    StaleRoute,
    error_type,
)
from kvstore.base.shards import Route
from kvstore.operations import Failure, Found, Mismatch
from kvstore.runs.errors import RunConflict
from kvstore.server.api.http.encoding import found_json, route_json

PROBLEM_TYPE = "application/problem+json"
_encode = msgspec.json.Encoder().encode


class ProblemResponse(web.Response):
    """A problem document. `code` is the error's, for the request counters."""

    code: Code


def problem(
    info: CodeInfo,
    detail: str,
    *,
    status: int | None = None,
    definite: bool | None = None,
    retry_after_ms: int | None = None,
    extra: dict[str, Any] | None = None,
    headers: dict[str, str] | None = None,
) -> ProblemResponse:
    """Build an error response. Override `status` only for HTTP-level errors such as 405, 417 and 500."""
    wait_ms = info.retry_after_ms if retry_after_ms is None else retry_after_ms
    known = info.definite if definite is None else definite
    body: dict[str, Any] = {
        "type": f"urn:kvstore:error:{info.code.name}",
        "title": info.meaning,
        "status": status or info.http_status,
        "code": info.code.name,
        "detail": detail,
        "definite": known,
        "outcome": "failed" if known else "unknown",
        "retry": info.retry.value,
        "retry_after_ms": wait_ms,
        "hint": info.hint,
        **(extra or {}),
    }
    response = ProblemResponse(
        status=status or info.http_status, body=_encode(body), content_type=PROBLEM_TYPE, headers=headers
    )
    if wait_ms:
        response.headers["Retry-After"] = str(-(-wait_ms // 1000))  # whole seconds, rounded up
    if info.code == Code.UNAUTHENTICATED:
        response.headers["WWW-Authenticate"] = 'Bearer realm="kvstore"'
    response.code = info.code
    return response


def problem_of(error: KVError) -> ProblemResponse:
    """The response for a KVError, including the current value or routes if it has them."""
    extra: dict[str, Any] = {"reason": error.reason} if error.reason else {}
    headers: dict[str, str] = {}
    detail = error.detail
    if isinstance(error, RunConflict):  # the code's own hint is about a key's revision
        extra["hint"] = "Look at the run's status and timeline before you repeat the request."
    elif isinstance(error, Conflict) and not isinstance(error, FenceLost | IncrementRefused):
        mismatch = detail if isinstance(detail, Mismatch) else Mismatch(index=0, current=detail)
        extra["index"] = mismatch.index
        extra["current"] = None if mismatch.current is None else found_json(mismatch.current)
        if isinstance(mismatch.current, Found):
            headers["ETag"] = f'"{mismatch.current.mod_revision}"'
    elif isinstance(error, NotLeader | StaleRoute) and isinstance(detail, tuple):
        extra["routes"] = [route_json(route) for route in detail if isinstance(route, Route)]
    return problem(
        error.info,
        error.message,
        definite=error.definite,
        retry_after_ms=error.retry_after_ms,
        extra=extra,
        headers=headers,
    )


def internal_problem() -> ProblemResponse:
    """The response for a non-fatal bug. The operation may have taken effect."""
    info = CODES[Code.UNAVAILABLE]
    return problem(info, "internal error; the node's log has the details", status=500, definite=False)


def raise_failure(result: Failure) -> None:
    """Raise the error that a single operation's Failure stands for."""
    kind = error_type(Code(result.code), result.reason) if result.code in ERRORS else None
    if kind is None:  # a newer node sent a code that this one does not know
        raise KVError(f"code {result.code}: {result.message}", definite=result.definite)
    raise kind(result.message, definite=result.definite)

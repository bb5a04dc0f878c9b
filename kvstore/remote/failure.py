"""How a kvctl command fails: one line on stderr, with a hint, and an exit code that a script can act on.

    0 done     1 refused or failed     2 wrong usage     3 not found
    4 the condition did not hold       5 unknown outcome: it may have happened     130 interrupted (Ctrl-C)

Invariant: after exit code 1, a single change was not applied. A command of many steps may have completed some.
Invariant: exit code 5 is given exactly when an operation that changes data may have taken effect without an answer.
"""

from typing import Any

from kvstore.base.errors import Code, KVError, error_type
from kvstore.base.text import visible

FAILED = 1
USAGE = 2
NOT_FOUND = 3
CONFLICT = 4
UNKNOWN = 5
INTERRUPTED = 130

TEMPORARY = ("UNREACHABLE", "UNAVAILABLE", "OVERLOADED", "TIMEOUT")
"""The codes of failures that may pass."""

ACCESS_HINTS = {
    "UNAUTHENTICATED": "Pass a valid token with --token-file or KVCTL_TOKEN, or use --cert-file and --key-file",
    "FORBIDDEN": "kvctl whoami shows your role and grants",
    "TLS_ERROR": "With TLS, pass the cluster's CA with --ca-file and use a host name from the node's certificate; "
    "without TLS, use http:// and no CA file",
}
"""Failures that only other credentials or TLS options resolve."""


class CommandFailed(Exception):
    """A command's failure. `code` is a store error code or one of kvctl's own, such as UNREACHABLE."""

    def __init__(
        self, code: str, message: str, *, hint: str = "", exit_code: int = FAILED, fields: dict[str, Any] | None = None
    ) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.hint = hint
        self.exit_code = exit_code
        self.fields = fields or {}

    def line(self) -> str:
        hint = f" (hint: {self.hint.rstrip('.')})" if self.hint else ""
        return visible(f"kvctl: {self.code}: {' '.join(self.message.rstrip('.').split())}{hint}")

    def json(self) -> dict[str, Any]:
        return {
            "error": self.code,
            "message": self.message,
            "hint": self.hint,
            "unknown_outcome": self.exit_code == UNKNOWN,
            **self.fields,
        }


def describe_os_error(error: OSError) -> str:
    cause = error.strerror or str(error) or type(error).__name__
    return f"{error.filename}: {cause}" if error.filename else cause


def exit_code_of(error: KVError) -> int:
    if not error.definite:
        return UNKNOWN
    if error.code is Code.NOT_FOUND:
        return NOT_FOUND
    if error.code is Code.CONFLICT:
        return CONFLICT
    return FAILED


def from_error(error: KVError, *, reading: bool = False) -> CommandFailed:
    """Convert a client error. With `reading`, a timeout is a plain failure."""
    from kvstore.client import TLSError  # deferred, to keep startup fast

    exit_code = exit_code_of(error)
    if reading and exit_code == UNKNOWN:
        return CommandFailed(error.code.name, error.message, hint="Try again; kvctl status shows the nodes.")
    fields = {"reason": error.reason, "retry_after_ms": error.retry_after_ms} if error.reason else {}
    code = "TLS_ERROR" if isinstance(error, TLSError) else error.code.name
    hint = error.info.hint if error.reason else ACCESS_HINTS.get(code, error.info.hint)
    return CommandFailed(code, error.message, hint=hint, exit_code=exit_code, fields=fields)


def from_problem(status: int, problem: dict[str, Any], *, reading: bool) -> CommandFailed:
    """Convert a REST problem document (RFC 9457), or an error response from another server."""
    from kvstore.client.connection import TLS_REQUIRED

    name = str(problem.get("code", f"HTTP_{status}"))
    message = str(problem.get("detail") or problem.get("title") or f"HTTP status {status}")
    if status == 400 and TLS_REQUIRED in message:
        return CommandFailed("TLS_ERROR", message, hint="Pass the cluster's CA with --ca-file")
    if name not in Code.__members__:
        return CommandFailed(name, message, exit_code=UNKNOWN if status >= 500 and not reading else FAILED)
    definite, wait_ms = problem.get("definite"), problem.get("retry_after_ms")
    kind = error_type(Code[name], str(problem.get("reason")))
    error = kind(
        message,
        definite=definite if isinstance(definite, bool) else None,
        retry_after_ms=wait_ms if isinstance(wait_ms, int) and wait_ms >= 0 else None,
    )
    failed = from_error(error, reading=reading)
    if error.code is Code.CONFLICT and not error.reason and problem.get("current") is None:
        failed.hint = ""  # the code's hint is about a key's current value, which an administrative conflict lacks
    return failed

"""Converts raw results into the values and errors that `Client` returns."""

import asyncio
import copy
from dataclasses import dataclass
from typing import Any, cast

from kvstore.base.errors import KVError, Locked, Overloaded, ReplicaStopped, Timeout, Unavailable
from kvstore.client.dispatch.dispatcher import StaleAnswer
from kvstore.operations import Found, Mismatch


@dataclass(frozen=True, slots=True, kw_only=True)
class StaleRead:
    """The result of a stale read, with the replica's applied index and an upper bound on the data's age."""

    record: Found | None
    applied_index: int
    age_seconds: float  # upper bound


async def outcome_of(future: asyncio.Future[Any]) -> Any:
    """Return the result or the KVError. Cancellation propagates."""
    try:
        return await future
    except KVError as error:
        return error


def unwrap(result: Any) -> Any:
    """The result of a read in any mode."""
    return result.result if type(result) is StaleAnswer else result


def value_of(result: Any) -> bytes | KVError | None:
    result = unwrap(result)
    if type(result) is Found:
        return result.value
    return result if result is None or isinstance(result, KVError) else unexpected(result)


def all_succeeded[T](results: list[T | KVError], *, writes: bool) -> list[T]:
    """Return the results of `get_many` or `put_many`, or raise one key's error with all of them as its `detail`.

    An unknown outcome takes precedence. The error is definite only if the whole call had no effect.
    """
    errors = [(position, result) for position, result in enumerate(results) if isinstance(result, KVError)]
    if not errors:
        return cast(list[T], results)
    position, cause = min(errors, key=lambda pair: pair[1].definite)
    error = copy.copy(cause)
    error.message = f"{len(errors)} of {len(results)} keys failed; at index {position}: {cause.message}"
    error.args, error.detail = (error.message,), results
    error.definite = cause.definite and (not writes or len(errors) == len(results))
    raise error


def unsent_after(last: int | KVError) -> KVError | None:
    """The result for the rest of a `put_many`, if the last result so far shows that the store does not respond."""
    if isinstance(last, Locked | ReplicaStopped) or not isinstance(last, Unavailable | Timeout | Overloaded):
        return None
    kind = Overloaded if isinstance(last, Overloaded) else Unavailable
    return kind(f"not sent, because earlier operations of the call failed: {last.message}", definite=True)


def conflict_text(mismatch: Mismatch) -> str:
    if mismatch.current is None:
        return "the condition did not hold: the key is absent"
    return f"the condition did not hold: the key is at revision {mismatch.current.mod_revision}"


def half_done(error: KVError, deleted: int) -> KVError:
    return Timeout(f"{deleted} keys were deleted before this error: {error.message}", definite=False, detail=deleted)


def unexpected(result: Any) -> KVError:
    """The error for a response of the wrong type, which leaves the outcome unknown."""
    return Timeout(f"the outcome is unknown: unexpected response type {type(result).__name__}", definite=False)

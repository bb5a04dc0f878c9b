"""The concurrency and rate limits that a workflow or a step declares."""

import hashlib
import inspect
import math
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Any

import msgspec

from kvstore.runs.limits import CONCURRENCY_LIMIT_MAX, DELAY_SECONDS_MAX, RATE_LIMIT_STARTS_MAX
from kvstore.runs.records import Limit
from kvstore.workflows.values import hints

RateLimit = tuple[int, float | timedelta]
LimitKey = Callable[..., object]


class Flow:
    """Raises TypeError or ValueError for unusable options."""

    def __init__(
        self, function: Callable[..., Any], concurrency: int | None, rate_limit: RateLimit | None, key: LimitKey | None
    ) -> None:
        if concurrency is None and rate_limit is None:
            raise ValueError("limit_key has no effect without concurrency or rate_limit")
        self.limit = limit_of(concurrency, rate_limit)
        kinds = [kind for kind, value in (("concurrency", concurrency), ("rate", rate_limit)) if value]
        self.description = " or ".join(kinds) + " limit"
        self.key = key
        self._signature = hints.signature(function)
        self._names = None if key is None else _selection(key, self._signature)

    def gate(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
        """The gate of a run with these arguments. Raises whatever `limit_key` raises."""
        assert self.key is not None
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        if self._names is not None:
            return digest(self.key(*(bound.arguments[name] for name in self._names)))
        return digest(self.key(*bound.args, **bound.kwargs))


def limit_of(concurrency: int | None, rate_limit: RateLimit | None, most: int = CONCURRENCY_LIMIT_MAX) -> Limit:
    slots = 0 if concurrency is None else _count(concurrency, "concurrency", most)
    return Limit(slots) if rate_limit is None else Limit(slots, *_rate(rate_limit))


def digest(key: object) -> str:
    """The same in every process. The key itself is not stored, since a codec may protect the arguments."""
    try:
        plain = msgspec.to_builtins(key, order="deterministic")
        text = str(plain).encode() if isinstance(plain, str | int) else b"\xff" + msgspec.json.encode(plain)
    except (TypeError, ValueError, RecursionError, msgspec.MsgspecError) as error:
        raise TypeError(f"limit_key must return plain data, such as a string, a number or a tuple: {error}") from None
    return hashlib.sha256(text).hexdigest()[:32]


def _count(value: int, what: str, most: int) -> int:
    if type(value) is not int or not 1 <= value <= most:
        raise ValueError(f"{what} must be an integer from 1 to {most}, not {value!r:.60}")
    return value


def _rate(rate_limit: RateLimit) -> tuple[int, int]:
    if not isinstance(rate_limit, tuple | list) or len(rate_limit) != 2:
        raise TypeError(f"rate_limit must be a pair (starts, seconds), not {rate_limit!r:.60}")
    starts, period = rate_limit
    seconds = period.total_seconds() if isinstance(period, timedelta) else period
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 < seconds <= DELAY_SECONDS_MAX:
        raise ValueError(f"the period of rate_limit must be above 0 seconds and at most ten years, not {period!r:.60}")
    return _count(starts, "the starts of rate_limit", RATE_LIMIT_STARTS_MAX), math.ceil(seconds * 1000)


def _selection(key: LimitKey, signature: inspect.Signature) -> list[str] | None:
    """The arguments that `key` gets: those that it names, or else the first ones. None = all, as they were passed."""
    if not callable(key) or inspect.iscoroutinefunction(key):
        raise TypeError(f"limit_key must be a plain function of the workflow's arguments, not {key!r:.60}")
    try:
        accepted = hints.signature(key)
    except ValueError:  # some built-in functions have none
        return None
    parameters = signature.parameters.values()
    names = [one.name for one in parameters if one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD)]
    wanted = accepted.parameters
    if all(one.kind <= one.POSITIONAL_OR_KEYWORD for one in wanted.values()) and len(wanted) <= len(names):
        return list(wanted) if set(wanted) <= set(names) else names[: len(wanted)]
    if len(names) < len(parameters):
        return None
    keywords = {one.name: None for one in parameters if one.kind is one.KEYWORD_ONLY}
    try:
        accepted.bind(*[None] * (len(parameters) - len(keywords)), **keywords)
    except TypeError as error:
        raise TypeError(f"limit_key must accept the workflow's arguments ({', '.join(names)}): {error}") from None
    return None

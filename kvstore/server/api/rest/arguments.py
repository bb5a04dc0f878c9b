"""Strict parsing of request paths, queries and headers.

The raw path and query are used, because URL libraries repair bad percent-encoding and normalize paths, which would
alter keys. Bad input raises Invalid, TooLarge or, for an impossible name, NotFound.

Invariant: unknown or repeated query parameters are rejected, so a misspelt condition never becomes an unconditional
           write.
"""

import math
import re
from base64 import b64decode
from collections.abc import Mapping
from hashlib import blake2b
from typing import NamedTuple, Protocol
from urllib.parse import unquote_to_bytes

from aiohttp import web

from kvstore.base.errors import Invalid, NotFound
from kvstore.base.ids import NAME_PATTERN
from kvstore.base.limits import DEADLINE_MS_DEFAULT, SESSION_BYTES, TTL_MS_MAX, Limits
from kvstore.base.time_corrections import Corrections
from kvstore.operations import check_key
from kvstore.wire.stream import LINEARIZABLE

TIMEOUT_HEADER = "Kv-Timeout-Ms"
IDEMPOTENCY_HEADER = "Idempotency-Key"
ISSUED_AT_HEADER = "Kv-Issued-At"
IDEMPOTENCY_KEY_CHARS_MAX = 255
STALENESS_MS_DEFAULT = 10_000  # of consistency=stale when max_staleness_ms is not given
STALENESS_MS_MAX = 86_400_000
INT64_MAX = (1 << 63) - 1

_BAD_ESCAPE = re.compile(r"%(?![0-9A-Fa-f]{2})")
_NAME = re.compile(NAME_PATTERN)
_DIGITS = re.compile(r"[0-9]{1,19}")
_DECIMAL = re.compile(rb"[0-9]*\.?[0-9]+([eE][-+]?[0-9]+)?")


class HasHeaders(Protocol):
    """An aiohttp request or a ScannedRequest."""

    @property
    def headers(self) -> Mapping[str, str]: ...


class Session(NamedTuple):
    """A mutation's deduplication fields. An empty id disables deduplication."""

    id: bytes
    seq: int
    low: int
    issued_at: int  # ms; 0 = not provided
    keyed: bool = True  # False: the node chose the id, for its own retries


NO_SESSION = Session(b"", 0, 0, 0)


def decode_percent(text: str, what: str) -> bytes:
    """Decode percent-encoded text. Raises Invalid."""
    if not text.isascii():
        raise Invalid(f"the {what} contains non-ASCII characters; percent-encode them")
    if "%" not in text:
        return text.encode("ascii")
    if _BAD_ESCAPE.search(text):
        raise Invalid(f"the {what} has invalid percent-encoding; write %25 for a percent sign")
    return unquote_to_bytes(text)


def decode_name(text: str, what: str) -> str:
    """Decode a keyspace or node name from the path. Raises NotFound if it is not a valid name."""
    name = decode_percent(text, what).decode("utf-8", "replace")
    if not _NAME.fullmatch(name):
        raise NotFound(f"there is no {what} {name[:64]!r}")
    return name


def address_of(request: web.Request) -> tuple[str, bytes]:
    """(keyspace, key) of a path like /v1/kv/{keyspace}/{key}. Slashes in the key may be written as they are."""
    _, _, _, keyspace, key = request.rel_url.raw_path.split("/", 4)
    key_bytes = decode_percent(key, "key")
    check_key(key_bytes)
    return decode_name(keyspace, "keyspace"), key_bytes


def segment_of(request: web.Request, position: int) -> str:
    """A segment of the path, as sent; the first after the leading slash has position 1."""
    return request.rel_url.raw_path.split("/")[position]


def query_of(
    request: web.Request, allowed: frozenset[str], repeated: Mapping[str, list[bytes]] | None = None
) -> dict[str, bytes]:
    """The query's parameters as bytes; `+` is a space, as in forms. Raises Invalid.

    The values of an allowed parameter that has a list in `repeated` are appended to that list instead.
    """
    raw = request.rel_url.raw_query_string
    if not raw:
        return {}
    parameters: dict[str, bytes] = {}
    for part in raw.split("&"):
        if not part:
            continue
        name_text, _, value_text = part.partition("=")
        name = decode_percent(name_text, "query").decode("utf-8", "replace")
        if name not in allowed:
            known = ", ".join(sorted(allowed)) or "none"
            raise Invalid(f"unknown query parameter {name[:64]!r}; supported: {known}")
        if name in parameters:
            raise Invalid(f"the query parameter {name} is given twice")
        value = decode_percent(value_text.replace("+", " "), f"query parameter {name}")
        if repeated and name in repeated:
            repeated[name].append(value)
        else:
            parameters[name] = value
    return parameters


def integer(text: str, what: str, *, low: int, high: int) -> int:
    if not _DIGITS.fullmatch(text.removeprefix("-") if low < 0 else text) or not low <= int(text) <= high:
        raise Invalid(f"{what} must be an integer from {low} to {high}, not {text[:40]!r}")
    return int(text)


def integer_in(query: Mapping[str, bytes], name: str, default: int, *, low: int, high: int) -> int:
    value = query.get(name)
    return default if value is None else integer(value.decode("latin-1"), name, low=low, high=high)


def ttl_ms_of(seconds: float) -> int:
    """Rounds up, because a key must never expire early. Raises Invalid."""
    if not 0 < seconds <= TTL_MS_MAX / 1_000:
        raise Invalid(f"ttl must be a number of seconds above 0 and at most {TTL_MS_MAX // 1_000}")
    return max(1, math.ceil(round(seconds * 1_000, 6)))


def ttl_in(query: Mapping[str, bytes]) -> int:
    """?ttl= in ms, or 0 without it."""
    text = query.get("ttl")
    if text is None:
        return 0
    return ttl_ms_of(float(text) if len(text) <= 40 and _DECIMAL.fullmatch(text) else math.nan)


def seconds_in(query: Mapping[str, bytes], name: str, seconds_max: int) -> float:
    """0 without the parameter."""
    text = query.get(name, b"0")
    if len(text) > 40 or not _DECIMAL.fullmatch(text) or float(text) > seconds_max:
        raise Invalid(f"{name} must be a number of seconds from 0 to {seconds_max}")
    return float(text)


def wait_in(query: Mapping[str, bytes], seconds_max: int) -> float:
    return seconds_in(query, "wait", seconds_max)


def flag_in(query: Mapping[str, bytes], name: str) -> bool:
    value = query.get(name, b"false")
    if value not in (b"true", b"false"):
        raise Invalid(f"{name} must be true or false")
    return value == b"true"


def base64_in(query: Mapping[str, bytes], name: str) -> bytes:
    """A parameter in base64, standard or URL-safe, padded or not."""
    text = query[name].replace(b"-", b"+").replace(b"_", b"/").replace(b" ", b"+")
    try:
        return b64decode(text + b"=" * (-len(text) % 4), validate=True)
    except ValueError:
        raise Invalid(f"{name} is not base64") from None


def timeout_of(request: HasHeaders, query: Mapping[str, bytes], limits: Limits) -> int:
    """The request's timeout in ms. ?timeout_ms= overrides the header."""
    if "timeout_ms" in query:
        return integer_in(query, "timeout_ms", 0, low=1, high=limits.deadline_ms_max)
    header = request.headers.get(TIMEOUT_HEADER)
    if header is None:
        return DEADLINE_MS_DEFAULT
    return integer(header, TIMEOUT_HEADER, low=1, high=limits.deadline_ms_max)


def staleness_of(query: Mapping[str, bytes]) -> int:
    """The maximum staleness in ms, or LINEARIZABLE."""
    consistency = query.get("consistency", b"linearizable")
    if consistency == b"linearizable":
        if "max_staleness_ms" in query:
            raise Invalid("max_staleness_ms needs consistency=stale")
        return LINEARIZABLE
    if consistency != b"stale":
        raise Invalid("consistency must be linearizable or stale")
    return integer_in(query, "max_staleness_ms", STALENESS_MS_DEFAULT, low=0, high=STALENESS_MS_MAX)


def _issued_at(text: str, corrections: Corrections) -> int:
    return min(max(1, corrections.issued_at(integer(text, ISSUED_AT_HEADER, low=1, high=INT64_MAX))), INT64_MAX)


def session_of(request: HasHeaders, keyspace: str, corrections: Corrections) -> Session:
    """Derive a single-mutation session from Idempotency-Key. Every node derives the same one.

    `issued_at` is Kv-Issued-At, or 0 for the shard's current time. After the window, a retry with that header fails
    with SESSION_EXPIRED, and a retry without it is applied again.
    """
    header = request.headers.get(IDEMPOTENCY_HEADER)
    if header is None:
        return NO_SESSION
    if not header or len(header) > IDEMPOTENCY_KEY_CHARS_MAX:
        raise Invalid(f"{IDEMPOTENCY_HEADER} must have 1 to {IDEMPOTENCY_KEY_CHARS_MAX} characters")
    text = f"{keyspace}\0{header}".encode("utf-8", "surrogateescape")  # neither part can hold a NUL
    issued = request.headers.get(ISSUED_AT_HEADER)
    return Session(
        id=blake2b(text, digest_size=SESSION_BYTES).digest(),
        seq=1,
        low=1,
        issued_at=0 if issued is None else _issued_at(issued, corrections),
    )

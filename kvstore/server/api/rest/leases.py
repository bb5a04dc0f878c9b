"""/v1/leases/{keyspace}: grant, list, inspect, renew and revoke."""

import asyncio
import secrets
from collections.abc import Mapping
from hashlib import blake2b
from typing import Any

from aiohttp import web

from kvstore.base.errors import Invalid, KVError, LeaseNotFound, Overloaded, Timeout
from kvstore.base.limits import SESSION_BYTES, Limits
from kvstore.base.url_base64 import to_url_base64
from kvstore.operations import GetTtl
from kvstore.operations.leases import (
    LEASE_PAGE_MAX,
    GrantLease,
    InspectLease,
    KeyLease,
    LeaseInfo,
    LeasePage,
    LeaseRevoked,
    ListLeases,
    RenewLease,
    RevokeLease,
)
from kvstore.server.api.http.body import BodyReader
from kvstore.server.api.http.encoding import Format, bytes_field, document, format_of
from kvstore.server.api.http.identity import caller_of
from kvstore.server.api.rest.arguments import (
    INT64_MAX,
    NO_SESSION,
    Session,
    base64_in,
    decode_name,
    flag_in,
    integer,
    integer_in,
    query_of,
    segment_of,
    session_of,
    timeout_of,
    ttl_in,
)
from kvstore.server.api.rest.call import RestCall
from kvstore.server.api.rest.conditions import refuse_conditions
from kvstore.server.service.protocol import DataService

PAGE_DEFAULT = 100  # each key in another shard than its lease costs one read
_POLL_SECONDS_MIN, _POLL_SECONDS_MAX = 0.002, 0.1


class LeaseEndpoint:
    def __init__(self, service: DataService, *, limits: Limits, bodies: BodyReader) -> None:
        self._service = service
        self._limits = limits
        self._bodies = bodies

    async def grant(self, request: web.Request) -> web.Response:
        call, query = await self._begin(request, "ttl")
        if "ttl" not in query:
            raise Invalid("?ttl=SECONDS is required")
        session, ttl_ms = _retryable_session(request, self._service), ttl_in(query)
        # The id selects the shard that stores the result, so a retry must choose the same one.
        digest = blake2b(session.id + caller_of(request).name.encode(), digest_size=8).digest()
        lease = 1 + int.from_bytes(digest) % ((1 << 53) - 1)
        if not await call.write(GrantLease(session.seq, lease, ttl_ms), session):
            raise Invalid("an earlier request with this Idempotency-Key still has its lease; use a new key")
        return document(request, {"id": lease, "ttl": ttl_ms / 1_000})

    async def listing(self, request: web.Request) -> web.Response:
        call, query = await self._begin(request, "limit", "cursor")
        limit, cursor = _page_in(query)
        page = LeasePage([], cursor)
        leases: list[LeaseInfo] = []
        while page.cursor is not None and len(leases) < limit:
            result = await call.read(ListLeases(0, page.cursor, limit - len(leases)))
            assert type(result) is LeasePage, f"a lease listing returned {type(result).__name__}"
            page = result
            leases += page.leases
            if call.half_spent():
                break
        return document(request, {"leases": list(map(_lease, leases)), "cursor": _cursor(page.cursor)})

    async def inspect(self, request: web.Request) -> web.Response:
        call, query = await self._begin(request, "keys", "limit", "cursor")
        lease, with_keys = _lease_of(request), flag_in(query, "keys")
        limit, cursor = _page_in(query)
        info = await call.read(InspectLease(0, lease, limit if with_keys else 0, cursor))
        if not isinstance(info, LeaseInfo) or not info.left_ms:
            raise _ended(lease)
        if not with_keys:
            return document(request, _lease(info))
        keys = list(info.keys)
        for key in info.unverified:
            attached = await call.read(GetTtl(0, key))
            if isinstance(attached, KeyLease) and attached.lease == lease:
                keys.append(key)
        packed = format_of(request) is Format.MSGPACK
        listed = [{"key": key} if packed else bytes_field("key", key) for key in sorted(keys)]
        return document(request, {**_lease(info), "keys": listed, "cursor": _cursor(info.cursor)})

    async def renew(self, request: web.Request) -> web.Response:
        """Ignores Idempotency-Key: a stored result would report a renewal that did not happen."""
        call, _ = await self._begin(request)
        lease = _lease_of(request)
        ttl_ms = await call.write(RenewLease(0, lease), NO_SESSION)
        assert type(ttl_ms) is int, f"a renewal returned {type(ttl_ms).__name__}"
        if not ttl_ms:
            raise _ended(lease)
        return document(request, {"id": lease, "ttl": ttl_ms / 1_000})

    async def revoke(self, request: web.Request) -> web.Response:
        call, _ = await self._begin(request)
        lease, session = _lease_of(request), _retryable_session(request, self._service)
        revoked = await call.write(RevokeLease(session.seq, lease), session)
        assert type(revoked) is LeaseRevoked, f"a revocation returned {type(revoked).__name__}"
        if not revoked.done:
            await _keys_deleted(call, lease)
        return document(request, {"id": lease, "revoked": revoked.found})

    async def _begin(self, request: web.Request, *parameters: str) -> tuple[RestCall, dict[str, bytes]]:
        query = query_of(request, frozenset({*parameters, "timeout_ms"}))
        refuse_conditions(request)
        await self._bodies.require_empty(request)
        return RestCall(self._service, request, _keyspace_of(request), timeout_of(request, query, self._limits)), query


async def _keys_deleted(call: RestCall, lease: int) -> None:
    """The lease has ended, so a refused read is repeated, and the only failure is an unknown outcome."""
    pause = _POLL_SECONDS_MIN
    while True:
        try:
            info = await call.read(InspectLease(0, lease))
            if not isinstance(info, LeaseInfo) or info.left_ms:
                return
        except Overloaded:
            pass  # `call` ends this loop at its deadline
        except KVError as error:
            message = "the lease has ended, but some keys may remain; repeat the request to wait for them"
            raise Timeout(message) from error
        await asyncio.sleep(pause)
        pause = min(2 * pause, _POLL_SECONDS_MAX)


def _keyspace_of(request: web.Request) -> str:
    return decode_name(segment_of(request, 3), "keyspace")


def _lease_of(request: web.Request) -> int:
    return integer(segment_of(request, 4), "a lease id", low=1, high=INT64_MAX)


def _retryable_session(request: web.Request, service: DataService) -> Session:
    """Distinct from the sessions of other writes."""
    session = session_of(request, f"{_keyspace_of(request)}/leases", service.time_corrections)
    return session if session.id else Session(secrets.token_bytes(SESSION_BYTES), 1, 1, 0, keyed=False)


def _page_in(query: Mapping[str, bytes]) -> tuple[int, bytes]:
    limit = integer_in(query, "limit", PAGE_DEFAULT, low=1, high=LEASE_PAGE_MAX)
    return limit, base64_in(query, "cursor") if "cursor" in query else b""


def _cursor(cursor: bytes | None) -> str | None:
    return None if cursor is None else to_url_base64(cursor)


def _lease(info: LeaseInfo) -> dict[str, Any]:
    return {"id": info.lease, "ttl": info.ttl_ms / 1_000, "remaining": info.left_ms / 1_000, "owner": info.owner}


def _ended(lease: int) -> LeaseNotFound:
    return LeaseNotFound(f"there is no lease {lease}")

"""Reads a live etcd cluster through its JSON gateway, so that kvctl needs no gRPC library.

Invariant: the source is only read, and its credentials go to no other address.
Invariant: no response takes more than RESPONSE_BYTES_MAX of memory before it is decoded.
"""

import asyncio
import ssl
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import Annotated, Any

import aiohttp
import msgspec

from kvstore.base.limits import MIB
from kvstore.cli.transfer.etcd_options import EtcdOptions
from kvstore.client.network.tcp import ClosingConnector
from kvstore.operations.imports import LeaseId
from kvstore.operations.leases import LEASE_TTL_MS_MAX
from kvstore.remote.failure import CommandFailed
from kvstore.remote.rest import describe

_Counter = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]

RESPONSE_BYTES_MAX = 64 * MIB
PAGE_BYTES = 4 * MIB  # the page size adapts towards this
PAGE_KEYS_FIRST = 16
PAGE_KEYS_MAX = 1_000
CONNECTIONS_MAX = 16
RETRY_SECONDS = (0.1, 0.5, 1, 2, 4, 8)

_FAILURES = {
    "has been compacted": ("COMPACTED", ""),
    "user name is empty": ("UNAUTHENTICATED", "pass --etcd-user and --etcd-password-file"),
    "authentication failed": ("UNAUTHENTICATED", "check --etcd-user and the password"),
    "authentication is not enabled": ("INVALID", "leave out --etcd-user"),
    "invalid auth token": ("TOKEN_EXPIRED", ""),
    "revision of auth store is old": ("TOKEN_EXPIRED", ""),
    "permission denied": ("FORBIDDEN", "the etcd user must be allowed to read every key, or all those of --prefix"),
    "CommonName": ("UNAUTHENTICATED", "use --etcd-user, and a client certificate without a common name"),
    "larger than max": ("TOO_LARGE", ""),
}
"""By a part of etcd's message."""
_GATEWAY_HINT = "the source must be a client URL of etcd 3.4 or later, running with --enable-grpc-gateway"


class SourceKey(msgspec.Struct, gc=False):
    key: Annotated[bytes, msgspec.Meta(min_length=1)]
    create_revision: _Counter
    mod_revision: _Counter
    version: _Counter
    value: bytes = b""
    lease: LeaseId = 0


class Header(msgspec.Struct):
    revision: _Counter
    cluster_id: int = 0


class Page(msgspec.Struct):
    header: Header
    kvs: list[SourceKey] = []
    more: bool = False
    count: _Counter = 0


class _Lease(msgspec.Struct, rename={"id": "ID", "granted": "grantedTTL"}, gc=False):
    id: LeaseId
    granted: Annotated[int, msgspec.Meta(ge=0, le=LEASE_TTL_MS_MAX // 1_000)] = 0


class _Leases(msgspec.Struct):
    leases: list[_Lease] = []


class _Token(msgspec.Struct):
    token: Annotated[str, msgspec.Meta(pattern=r"\A[^\x00-\x1f\x7f]*\Z")]  # sent back in a header


class _Error(msgspec.Struct):
    message: str


class EtcdSource:
    """Its methods raise CommandFailed."""

    def __init__(self, options: EtcdOptions, session: aiohttp.ClientSession) -> None:
        self._url = options.url
        self._login = options.login()
        self._session = session
        self._token = ""
        self._reached = False  # until then, a failure is more likely a wrong address than an outage
        self._page_keys = PAGE_KEYS_FIRST

    async def count(self, start: bytes, end: bytes, revision: int = 0) -> Page:
        return await self._call("kv/range", _range(start, end, revision) | {"count_only": True}, Page)

    async def page(self, start: bytes, end: bytes, revision: int) -> Page:
        """The first keys of [start, end). etcd limits a page only by keys, so one that is too large is read again."""
        while True:
            try:
                page = await self._call("kv/range", _range(start, end, revision) | {"limit": self._page_keys}, Page)
                break
            except CommandFailed as failed:
                if failed.code != "TOO_LARGE" or self._page_keys == 1:
                    raise
                self._page_keys = max(1, self._page_keys // 8)
        if page.more and (not page.kvs or page.kvs[-1].key < start):
            raise CommandFailed("BAD_RESPONSE", f"etcd at {self._url} returned a page without new keys")
        size = 1 + sum(len(one.key) + len(one.value) for one in page.kvs)
        self._page_keys = max(1, min(PAGE_KEYS_MAX, 4 * self._page_keys, len(page.kvs) * PAGE_BYTES // size))
        return page

    async def has_changed(self, start: bytes, end: bytes, revision: int) -> bool:
        """Whether a key of the range has been written or deleted after `revision`."""
        now = await self.count(start, end)
        if now.header.revision == revision or not (start or end):
            return now.header.revision != revision
        newer = {"min_mod_revision": str(revision + 1), "keys_only": True, "limit": 1}
        page = await self._call("kv/range", _range(start, end, 0) | newer, Page)
        return bool(page.kvs) or now.count != (await self.count(start, end, revision)).count

    async def lease_ids(self) -> list[int]:
        return [one.id for one in (await self._call("lease/leases", {}, _Leases)).leases]

    async def granted_seconds(self, leases: list[int]) -> list[int]:
        """The TTL of each lease, or 0 if it has ended."""
        found = []
        for first in range(0, len(leases), CONNECTIONS_MAX):
            calls = [
                self._call("lease/timetolive", {"ID": str(one)}, _Lease)
                for one in leases[first : first + CONNECTIONS_MAX]
            ]
            for result in await asyncio.gather(*calls, return_exceptions=True):
                if isinstance(result, BaseException):
                    raise result
                found.append(result.granted)
        return found

    def remaining_seconds(self) -> Iterator[tuple[int, int]]:
        """None: the leases are being renewed, so each starts its full TTL."""
        return iter(())

    async def _call[T](self, route: str, body: dict[str, Any], kind: type[T]) -> T:
        pauses = iter(RETRY_SECONDS)
        while True:
            try:
                if self._login and not self._token:
                    self._token = (await self._post("auth/authenticate", self._login, _Token)).token
                return await self._post(route, body, kind)
            except CommandFailed as failed:
                pause = next(pauses, None)
                if failed.code not in ("TOKEN_EXPIRED", "UNREACHABLE") or not self._reached or pause is None:
                    raise
                if failed.code == "TOKEN_EXPIRED":
                    self._token = ""
                await asyncio.sleep(pause)

    async def _post[T](self, route: str, body: dict[str, Any], kind: type[T]) -> T:
        where = f"etcd at {self._url}"
        headers = {"Content-Type": "application/json"} | ({"Authorization": self._token} if self._token else {})
        data = bytearray()
        try:
            async with self._session.post(
                f"{self._url}/v3/{route}", data=msgspec.json.encode(body), headers=headers, allow_redirects=False
            ) as response:
                async for chunk in response.content.iter_any():
                    data += chunk
                    if len(data) > RESPONSE_BYTES_MAX:
                        raise CommandFailed("TOO_LARGE", f"a response of {where} exceeds {RESPONSE_BYTES_MAX:,} bytes")
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            code = "TLS_ERROR" if isinstance(error, ssl.SSLError | aiohttp.ClientSSLError) else "UNREACHABLE"
            hint = "check the URL and its scheme and, for TLS, --etcd-ca-file, --etcd-cert-file and --etcd-key-file"
            raise CommandFailed(code, f"{where}: {describe(error)}", hint=hint) from None
        if response.status != 200:
            raise _failure(where, response.status, data)
        self._reached = True
        try:
            return msgspec.json.decode(data, type=kind, strict=False)  # 64-bit integers are strings
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise CommandFailed("BAD_RESPONSE", f"{where}: {error}", hint=_GATEWAY_HINT) from None


def _range(start: bytes, end: bytes, revision: int) -> dict[str, Any]:
    return {"key": start or b"\0", "range_end": end or b"\0", "revision": str(revision)}


def _failure(where: str, status: int, data: bytearray) -> CommandFailed:
    try:
        message = msgspec.json.decode(data, type=_Error).message[:200]
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        message = f"HTTP {status}: {data[:200].decode(errors='replace')}"
    other = ("UNREACHABLE", "") if status in (408, 429) or status >= 500 else ("BAD_RESPONSE", _GATEWAY_HINT)
    code, hint = next((known for text, known in _FAILURES.items() if text in message), other)
    return CommandFailed(code, f"{where}: {message}", hint=hint)


@asynccontextmanager
async def open_source(options: EtcdOptions, seconds: float) -> AsyncIterator[EtcdSource]:
    connector = ClosingConnector(ssl=options.ssl_context() or True)
    timeout = aiohttp.ClientTimeout(total=seconds, sock_connect=5)
    async with aiohttp.ClientSession(connector=connector, timeout=timeout) as session:
        yield EtcdSource(options, session)

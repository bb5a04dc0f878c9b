"""Streams a shard's backup from another node, for callers that can reach only this one.

Invariant: only addresses from this node's own routes are contacted, and the request that is passed on does not ask
           for forwarding, so it takes one hop.
Invariant: bytes are copied unchanged. A stream that breaks has no end frame, which the caller detects.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from http import HTTPStatus
from urllib.parse import quote, quote_from_bytes

import aiohttp
from aiohttp import web

from kvstore.api.http.identity import AUTHENTICATOR, PRINCIPAL_HEADER, caller_of
from kvstore.api.rest.backup_deadline import progress_deadline
from kvstore.api.rest.openapi_schemas import BACKUP
from kvstore.base.errors import Compacted, ShareExceeded, Unavailable
from kvstore.base.shares import Shares
from kvstore.router.forward import CONNECT_SECONDS, SIGNATURE_HEADER
from kvstore.transport.peer_dialer import PLAINTEXT, PeerDialer

FORWARD_HEADER = "Kvstore-Forward"  # not a query parameter, because 0.2 nodes refuse unknown ones
STREAMS_MAX = 8  # so one keyspace can have four
READ_SECONDS = 40.0  # a replica may wait for a flush before it answers


class BackupRelay:
    def __init__(self, *, dialer: PeerDialer = PLAINTEXT) -> None:
        self._dialer = dialer
        self._sessions: set[aiohttp.ClientSession] = set()
        self._shares = Shares(STREAMS_MAX)
        self._turn = 0

    async def relay(
        self,
        request: web.Request,
        addresses: Sequence[str],
        shard: int,
        start: bytes,
        end: bytes,
        revision: int | None = None,
        *,
        keyspace: int = 0,
    ) -> web.StreamResponse:
        """From the first address that serves it. Raises Compacted, Overloaded or Unavailable."""
        if not self._shares.allows(keyspace):
            raise ShareExceeded("this node is already forwarding as many backups of the keyspace as it can")
        path = f"/v1/shards/{shard}/backup?start={quote_from_bytes(start, '')}&end={quote_from_bytes(end, '')}"
        path += "" if revision is None else f"&revision={revision}"
        self._turn += 1  # a retry starts at another replica
        first = self._turn % len(addresses)
        problems = []
        timeout = aiohttp.ClientTimeout(total=None, connect=CONNECT_SECONDS, sock_read=READ_SECONDS)
        connector = aiohttp.TCPConnector(socket_factory=self._dialer.make_socket)
        async with aiohttp.ClientSession(connector=connector, timeout=timeout) as session:
            self._sessions.add(session)
            self._shares.add(keyspace, 1)
            try:
                for address in (*addresses[first:], *addresses[:first]):
                    if session.closed:
                        raise Unavailable("the node is stopping")
                    session.headers.update(_caller_headers(request, path))
                    try:
                        source = await session.get(
                            self._dialer.url(address, path), ssl=self._dialer.ssl, allow_redirects=False
                        )
                    except (aiohttp.ClientError, OSError) as error:
                        problems.append(f"{address}: {error}")
                        continue
                    async with source:
                        if source.status == 200:
                            return await _copy(source, request)
                        if source.status == HTTPStatus.GONE:
                            raise Compacted("the snapshot is no longer pinned")
                        problems.append(f"{address}: HTTP {source.status}")
            finally:
                self._sessions.discard(session)
                self._shares.add(keyspace, -1)
        raise Unavailable(f"no replica served shard {shard}: {'; '.join(problems)}")

    async def close(self) -> None:
        for session in list(self._sessions):
            await session.close()


def _caller_headers(request: web.Request, path: str) -> dict[str, str]:
    """Name the caller under this node's signature. Its own credentials are never passed on."""
    if AUTHENTICATOR not in request.app:
        return {}
    name = caller_of(request).name
    signature = request.app[AUTHENTICATOR].peer_signature(path.partition("?")[0], name)
    return {SIGNATURE_HEADER: signature, PRINCIPAL_HEADER: quote(name)}


async def _copy(source: aiohttp.ClientResponse, request: web.Request) -> web.StreamResponse:
    response = web.StreamResponse(headers={"Content-Type": BACKUP})
    await response.prepare(request)
    with suppress(aiohttp.ClientError, OSError):
        async with progress_deadline() as sent:
            async for data in source.content.iter_any():
                await response.write(data)
                sent(len(data))
    return response

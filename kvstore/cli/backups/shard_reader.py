"""Streams pieces from the nodes, for backups and archives."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from typing import Any, Self
from urllib.parse import quote_from_bytes

import aiohttp

from kvstore.backup.cover import Range
from kvstore.backup.frames import Frame, FrameReader
from kvstore.base.limits import SNAPSHOT_CHUNK_BYTES
from kvstore.cli.failure import ACCESS_HINTS, CommandFailed
from kvstore.cli.rest import CONNECT_SECONDS, NotReached, Rest, describe
from kvstore.cli.shard_routes import END, ShardRoute

READ_SECONDS = 45.0  # a node may wait this long for a flush before it responds


class Failed(Exception):
    """A source node failed to deliver the piece."""


class PinLost(Failed):
    """The shard no longer has the requested revision."""


class ShardReader:
    """An asynchronous context manager."""

    def __init__(self, rest: Rest) -> None:
        self._rest = rest
        self._unreached: set[str] = set()  # sources that are tried last

    async def __aenter__(self) -> Self:
        timeout = aiohttp.ClientTimeout(total=None, connect=CONNECT_SECONDS, sock_read=READ_SECONDS)
        self._session = self._rest.session(timeout=timeout, read_bufsize=SNAPSHOT_CHUNK_BYTES)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._session.close()

    def sources(self, route: ShardRoute) -> list[str]:
        """The user's endpoints are the fallback, because advertised addresses may be unreachable (containers)."""
        sources = dict.fromkeys((*map(self._rest.url, route.sources), *self._rest.endpoints))
        return sorted(sources, key=lambda source: source in self._unreached)

    async def frames(
        self, endpoint: str, shard: int, keys: Range, arguments: Mapping[str, object]
    ) -> AsyncGenerator[Frame, None]:
        """Raises Failed, NotReached, BackupDamaged, or CommandFailed if access is denied."""
        query = [f"start={quote_from_bytes(keys[0], safe='')}", *(f"{name}={one}" for name, one in arguments.items())]
        if keys[1] != END:
            query.append(f"end={quote_from_bytes(keys[1], safe='')}")
        url = f"{endpoint}/v1/shards/{shard}/backup?{'&'.join(query)}"
        reader = FrameReader()
        try:
            async with self._session.get(url, headers={"Kvstore-Forward": "true"}) as response:
                if response.status != 200:
                    raise await _refusal(response)
                self._unreached.discard(endpoint)
                async for data in response.content.iter_any():
                    for frame in reader.feed(data):
                        yield frame
        except (aiohttp.ClientError, TimeoutError, ConnectionError) as error:
            self._unreached.add(endpoint)
            raise NotReached(describe(error)) from None
        reader.finish()


async def _refusal(response: aiohttp.ClientResponse) -> Exception:
    try:
        problem: Mapping[str, Any] = await response.json(content_type=None)
        reason = f"{problem.get('code')}: {problem.get('detail') or problem.get('title')}"
    except (ValueError, AttributeError):
        reason = f"HTTP status {response.status}"
    if code := {401: "UNAUTHENTICATED", 403: "FORBIDDEN"}.get(response.status):
        return CommandFailed(code, reason.removeprefix(f"{code}: "), hint=ACCESS_HINTS[code])
    return PinLost(reason) if reason.startswith("COMPACTED") else Failed(reason)

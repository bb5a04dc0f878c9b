"""Streams pieces from the nodes, for backups and archives."""

import asyncio
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing, contextmanager
from typing import Self
from urllib.parse import quote_from_bytes

import aiohttp
import msgspec

from kvstore.backup_format.frames import BackupDamaged, Frame, FrameReader, Kind
from kvstore.backups.backup.fetch import PieceRequest
from kvstore.base.errors import Code, Compacted, KVError, OnlyCopyDamaged, Unavailable, error_type
from kvstore.base.limits import SNAPSHOT_CHUNK_BYTES
from kvstore.base.tasks import Tasks
from kvstore.remote.failure import CommandFailed
from kvstore.remote.rest import CONNECT_SECONDS, NotReached, Rest, describe, read_answer
from kvstore.remote.shard_routes import RouteIndex, ShardRoute, parse_routes

READ_SECONDS = 45.0  # a node may wait this long for a flush before it responds
ROUTES_SECONDS = 5.0  # routes are only hints, and are also fetched after every failure
ABORTS_MAX = 3  # of a piece, at the same frame, by the only replica


@contextmanager
def as_kv_errors(rest: Rest) -> Iterator[None]:
    """Turns a failed request into a KVError, which has the CommandFailed as its cause."""
    first = rest.endpoints[0]
    try:
        yield
    except CommandFailed as failed:
        if failed.code == "TIMEOUT":  # it may be cut off from the others
            rest.try_last(first)
        raise _kind_of(failed)(failed.message) from failed
    except (KeyError, TypeError, ValueError, AttributeError, msgspec.ValidationError) as error:
        raise Unavailable(f"a node sent an unexpected answer: {error!r}") from None


def _kind_of(failed: CommandFailed) -> type[KVError]:
    known = failed.code in Code.__members__
    return error_type(Code[failed.code], failed.fields.get("reason", "")) if known else Unavailable


class ShardReader:
    """An asynchronous context manager."""

    def __init__(self, rest: Rest) -> None:
        self._rest = rest
        self._routes: list[ShardRoute] = []
        self._indexes: dict[str, RouteIndex] = {}  # by keyspace
        self._routes_until = 0.0
        self._unreached: set[str] = set()  # sources that are tried last
        self._broken: dict[int, str] = {}  # by shard: the source whose stream failed last
        self._aborts: dict[int, list[tuple[bytes, int]]] = {}  # by shard: the start and frames of its last aborts

    async def __aenter__(self) -> Self:
        timeout = aiohttp.ClientTimeout(total=None, connect=CONNECT_SECONDS, sock_read=READ_SECONDS)
        self._session = self._rest.session(timeout=timeout, read_bufsize=SNAPSHOT_CHUNK_BYTES)
        self._tasks = Tasks()
        self._tasks.spawn(self._rest.watch_for_freezes())
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._tasks.close()
        await self._session.close()

    async def read(self, request: PieceRequest) -> AsyncGenerator[Frame]:
        """Tries each source until one begins to deliver. History counts as lost only if none of them has it."""
        route = await self._route(request)
        failure: KVError = Unavailable(f"shard {route.shard} has no source")
        for source in self._sources(route):
            count = 0
            try:
                async with aclosing(self._frames(source, route.shard, request)) as frames:
                    async for frame in frames:
                        count, self._broken[route.shard] = count + 1, source
                        if frame.kind is Kind.FAILED:
                            self._on_abort(route, (request.start, count), frame)
                        yield frame
                        if frame.kind is Kind.END:
                            self._broken.pop(route.shard, None)
                            self._aborts.pop(route.shard, None)
                return
            except (CommandFailed, NotReached, BackupDamaged) as error:
                kind = _kind_of(error) if isinstance(error, CommandFailed) else Unavailable
                if kind is OnlyCopyDamaged or kind.code in (Code.UNAUTHENTICATED, Code.FORBIDDEN):
                    raise kind(str(error)) from error
                self._routes_until = 0.0
                if kind is Compacted:
                    failure = Compacted(str(error))
                elif count or not isinstance(failure, Compacted):
                    failure = Unavailable(
                        f"shard {route.shard} of keyspace {request.keyspace.name} at {source}: {error}"
                    )
                if count:
                    break
        raise failure

    def _on_abort(self, route: ShardRoute, place: tuple[bytes, int], frame: Frame) -> None:
        """The frame has no `reason`. Its other causes depend on timing, so only damage keeps to one place."""
        places = self._aborts[route.shard] = [*self._aborts.get(route.shard, ()), place][-ABORTS_MAX:]
        if len(route.sources) == 1 and places.count(place) == ABORTS_MAX:
            raise OnlyCopyDamaged(f"the only copy of shard {route.shard}: {frame.body.decode('utf-8', 'replace')}")

    def _sources(self, route: ShardRoute) -> list[str]:
        """The user's endpoints are the fallback, because advertised addresses may be unreachable (containers)."""
        sources = dict.fromkeys((*map(self._rest.url, route.sources), *self._rest.endpoints))
        broken, was_frozen = self._broken.get(route.shard), self._rest.freezes.was_frozen
        return sorted(sources, key=lambda one: (was_frozen(one), one == broken, one in self._unreached))

    async def _route(self, request: PieceRequest) -> ShardRoute:
        now, keyspace = asyncio.get_running_loop().time(), request.keyspace
        for refresh in (now >= self._routes_until, True):
            if refresh:
                with as_kv_errors(self._rest):
                    self._routes = parse_routes(await self._rest.routes())
                self._indexes, self._routes_until = {}, now + ROUTES_SECONDS
            for name in (keyspace.name, str(keyspace.number)):  # a node that does not know the name gives the number
                if name not in self._indexes:
                    self._indexes[name] = RouteIndex(self._routes, name)
                if (route := self._indexes[name].find(request.start)) is not None:
                    return route
        raise Unavailable(f"a shard of keyspace {keyspace.name} has no route")

    async def _frames(self, endpoint: str, shard: int, request: PieceRequest) -> AsyncGenerator[Frame]:
        """Raises NotReached, BackupDamaged, or CommandFailed for a refusal."""
        arguments = {
            "start": quote_from_bytes(request.start, safe=""),
            "end": quote_from_bytes(request.end, safe="") or None,
            "revision": request.revision,
            "since": request.since,
            "pin": request.pin.hex() or None,
        }
        query = "&".join(f"{name}={value}" for name, value in arguments.items() if value is not None)
        url, reader = f"{endpoint}/v1/shards/{shard}/backup?{query}", FrameReader()
        try:
            async with self._session.get(url, headers={"Kvstore-Forward": "true"}) as response:
                if response.status != 200:
                    await read_answer(response, object, reading=True)
                    raise NotReached(f"HTTP status {response.status}")
                self._unreached.discard(endpoint)
                while data := await self._next_bytes(endpoint, response):
                    for frame in reader.feed(data):
                        yield frame
        except (aiohttp.ClientError, TimeoutError, ConnectionError) as error:
            self._unreached.add(endpoint)
            raise NotReached(describe(error)) from None
        reader.finish()

    async def _next_bytes(self, endpoint: str, response: aiohttp.ClientResponse) -> bytes:
        async with self._rest.freezes.waiting_for(endpoint):
            return await response.content.readany()

"""The follower's access to a cluster, over REST."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing, contextmanager
from typing import Any, Self
from urllib.parse import quote

import msgspec

from kvstore.archive.cluster import PieceRequest, Survey
from kvstore.archive.cuts import KeyspaceInfo
from kvstore.backup.frames import BackupDamaged, Frame, Kind
from kvstore.backup.manifest import KeyspaceSettings
from kvstore.base.errors import Code, Compacted, KVError, Unavailable, error_type
from kvstore.base.policy_document import PolicyDocument
from kvstore.cli.backups.shard_reader import Failed, PinLost, ShardReader
from kvstore.cli.failure import CommandFailed
from kvstore.cli.rest import NotReached, Rest
from kvstore.cli.shard_routes import END, RouteIndex, ShardRoute, parse_routes

ROUTES_SECONDS = 5.0  # routes are only hints, and are also fetched after every failure


class RestCluster:
    """An asynchronous context manager. Each KVError has the CommandFailed behind it as its cause."""

    def __init__(self, rest: Rest) -> None:
        self._rest = rest
        self._reader = ShardReader(rest)
        self._routes: list[ShardRoute] = []
        self._indexes: dict[int, RouteIndex] = {}  # by keyspace number
        self._routes_until = 0.0
        self._broken: dict[int, str] = {}  # by shard: the source whose stream failed last

    async def __aenter__(self) -> Self:
        await self._reader.__aenter__()
        return self

    async def __aexit__(self, *details: object) -> None:
        await self._reader.__aexit__(*details)

    @contextmanager
    def _errors(self) -> Iterator[None]:
        first = self._rest.endpoints[0]
        try:
            yield
        except CommandFailed as failed:
            if failed.code == "TIMEOUT" and self._rest.endpoints[0] == first:  # it may accept and never answer
                self._rest.endpoints = (*self._rest.endpoints[1:], first)
            kind = error_type(Code[failed.code]) if failed.code in Code.__members__ else Unavailable
            raise kind(failed.message) from failed
        except (KeyError, TypeError, ValueError, AttributeError, msgspec.ValidationError) as error:
            raise Unavailable(f"a node sent an unexpected answer: {error!r}") from None

    async def survey(self) -> Survey:
        with self._errors():
            cluster = (await self._rest.get("/v1/routes"))["cluster_id"]
            keyspaces = tuple(
                KeyspaceInfo(
                    cluster=cluster,
                    number=row["number"],
                    name=row["name"],
                    replication_factor=row["replication_factor"],
                    settings=KeyspaceSettings.of(row),
                )
                for row in await self._rest.get("/v1/keyspaces")
            )
        return Survey(cluster, keyspaces)

    async def configuration(self) -> tuple[dict[str, Any], PolicyDocument]:
        with self._errors():
            policy = msgspec.convert(await self._rest.get("/v1/policy"), PolicyDocument)
            rows = (await self._rest.get("/v1/settings"))["settings"]
            return {row["name"]: row["value"] for row in rows if row["changed"]}, policy

    async def take(self, keyspace: str, ttl_ms: int) -> str:
        with self._errors():
            answer = await self._rest.change("POST", f"{_path(keyspace)}?ttl={ttl_ms / 1_000:g}&archive=true")
            return str(answer["snapshot"])

    async def renew(self, keyspace: str, snapshot: str, ttl_ms: int) -> None:
        method, query = ("PUT", f"?ttl={ttl_ms / 1_000:g}") if ttl_ms else ("DELETE", "")
        with self._errors():
            await self._rest.change(method, _path(keyspace) + query, {"snapshot": snapshot})

    async def changed(self, keyspace: str, snapshot: str) -> bool:
        with self._errors():
            answer = await self._rest.change("POST", f"{_path(keyspace)}/changed", {"snapshot": snapshot})
            return answer["changed"] is not False

    async def read(self, request: PieceRequest) -> AsyncGenerator[Frame, None]:
        """Tries each source until one begins to deliver. History counts as lost only if none of them has it."""
        route = await self._route(request)
        arguments: dict[str, object] = {"revision": request.revision, "pin": request.pin.hex()}
        if request.since is not None:
            arguments["since"] = request.since
        keys = request.start, request.end or END
        failure: KVError = Unavailable(f"shard {route.shard} has no source")
        for source in sorted(self._reader.sources(route), key=lambda one: one == self._broken.get(route.shard)):
            begun = False
            try:
                with self._errors():
                    async with aclosing(self._reader.frames(source, route.shard, keys, arguments)) as frames:
                        async for frame in frames:
                            begun, self._broken[route.shard] = True, source
                            yield frame
                            if frame.kind is Kind.END:
                                self._broken.pop(route.shard, None)
                return
            except PinLost as error:
                failure = Compacted(str(error).removeprefix("COMPACTED: "))
            except (Failed, NotReached, BackupDamaged) as error:
                self._routes_until = 0.0
                if not isinstance(failure, Compacted):
                    failure = Unavailable(f"shard {route.shard} at {source}: {error}")
                if begun:
                    raise Unavailable(f"shard {route.shard} at {source}: {error}") from None
        raise failure

    async def _route(self, request: PieceRequest) -> ShardRoute:
        now, keyspace = asyncio.get_running_loop().time(), request.keyspace
        for refresh in (now >= self._routes_until, True):
            if refresh:
                with self._errors():
                    self._routes = parse_routes(await self._rest.get("/v1/routes"))
                self._indexes, self._routes_until = {}, now + ROUTES_SECONDS
            if keyspace.number not in self._indexes:
                self._indexes[keyspace.number] = RouteIndex(self._routes, keyspace.name)
            if (route := self._indexes[keyspace.number].find(request.start)) is not None:
                return route
        raise Unavailable(f"a shard of keyspace {keyspace.name} has no route")


def _path(keyspace: str) -> str:
    return f"/v1/snapshots/{quote(keyspace, safe='')}"

"""An `archive.cluster.Cluster` over REST, for followers and backups."""

import asyncio
import secrets
from contextlib import AbstractContextManager
from typing import Any
from urllib.parse import quote

import msgspec

from kvstore.backups.archive.cluster import Descent, SiteView, Survey
from kvstore.backups.archive.cuts import KeyspaceInfo
from kvstore.backups.cluster.shard_reader import ShardReader, as_kv_errors
from kvstore.base import documents
from kvstore.base.ids import LOCK_KEYSPACE
from kvstore.base.policy_document import PolicyDocument
from kvstore.base.site import Opening, SiteChange
from kvstore.base.versions import ClusterVersion, Feature
from kvstore.remote.failure import CommandFailed
from kvstore.remote.rest import Rest

UNMARKED = "unmarked"  # the `source` in the origin of a promotion that could not reach the archive


def descent_of(answer: documents.Ancestors) -> Descent:
    origins = answer.get("origins", [])  # oldest first
    began_ms = {one["cluster"]: one["began_ms"] for one in origins}
    promoted_ms = max((one["began_ms"] for one in origins if one["promoted"]), default=0)
    is_promoted = bool(origins) and origins[-1]["promoted"]
    return Descent(
        answer["clusters"], began_ms, is_promoted, promoted_ms, is_promoted and origins[-1]["source"] == UNMARKED
    )


class RestCluster(ShardReader):
    """Each KVError has the CommandFailed behind it as its cause. `location` is the cluster's name for the archive."""

    def __init__(self, rest: Rest, location: str = "") -> None:
        super().__init__(rest)
        self._location = location
        self._epoch_ms: float | None = None  # the cluster's time at loop time 0

    def _errors(self) -> AbstractContextManager[None]:
        return as_kv_errors(self._rest)

    async def survey(self) -> Survey:
        with self._errors():
            routes = await self._rest.routes()
            self._note_time(routes["time_ms"])
            cluster, period = routes["cluster_id"], routes.get("period", 0)
            keyspaces = tuple(
                KeyspaceInfo.of(cluster, row, period)
                for row in await self._rest.get("/v1/keyspaces", list[documents.Keyspace])
                if row["name"] != LOCK_KEYSPACE  # each cut changes it again
            )
        return Survey(
            cluster,
            keyspaces,
            routes.get("time_offset_ms", 0),
            routes.get("role", "active"),
            period,
            routes.get("paired", ""),
            routes.get("closed", False),
            "paired" in routes or ClusterVersion(routes["cluster_version"]).allows(Feature.PAIRED_SITES),
        )

    async def site(self) -> SiteView:
        with self._errors():
            site = await self._rest.get("/v1/standby", documents.Standby)
        return SiteView(
            site["role"],
            site.get("period", 0),
            site.get("closed", False),
            site.get("ticket", ""),
            site.get("next_keyspace"),
            site.get("policy_version", 0),
        )

    async def open(self, ticket: str) -> None:
        with self._errors():
            await self._rest.change("PUT", "/v1/standby", Opening(ticket))

    async def pair(self, archive: str, own: tuple[str, ...] | None, *, was: str) -> bool:
        with self._errors():
            site = await self._rest.get("/v1/standby", documents.Standby)
            if (paired := site.get("paired")) not in (None, was, archive):
                return False
            if paired != archive or own not in (None, tuple(site.get("own", ()))):
                change = SiteChange(turn=site["turn"] + 1, id=secrets.token_hex(8), archive=archive, own=own)
                await self._rest.change("PATCH", "/v1/standby", change)
        return True

    async def knows_archive(self) -> bool:
        with self._errors():
            try:
                rows = await self._rest.get("/v1/archives", list[documents.Archive]) if self._location else []
            except CommandFailed as failed:
                if failed.code != "FORBIDDEN":  # such a caller cannot report either
                    raise
                return False
        return any(row["location"] == self._location and row.get("archive") for row in rows)

    async def descent(self) -> Descent:
        with self._errors():
            return descent_of(await self._rest.get("/v1/ancestors", documents.Ancestors))

    def _note_time(self, time_ms: int) -> None:
        self._epoch_ms = time_ms - asyncio.get_running_loop().time() * 1_000

    def time_ms(self) -> int | None:
        return None if self._epoch_ms is None else round(self._epoch_ms + asyncio.get_running_loop().time() * 1_000)

    async def configuration(self) -> tuple[dict[str, Any], PolicyDocument]:
        with self._errors():
            policy = msgspec.convert(await self._rest.get("/v1/policy", object), PolicyDocument)
            rows = (await self._rest.get("/v1/settings", documents.Settings))["settings"]
            return {row["name"]: row["value"] for row in rows if row["changed"]}, policy

    async def take(self, keyspace: str, ttl_ms: int) -> str:
        with self._errors():
            answer = await self._rest.change("POST", f"{_path(keyspace)}?ttl={ttl_ms / 1_000:g}&archive=true")
            self._note_time(answer["time_ms"])
            return str(answer["snapshot"])

    async def renew(self, keyspace: str, snapshot: str, ttl_ms: int) -> None:
        method, query = ("PUT", f"?ttl={ttl_ms / 1_000:g}") if ttl_ms else ("DELETE", "")
        with self._errors():
            await self._rest.change(method, _path(keyspace) + query, {"snapshot": snapshot})

    async def changed(self, keyspace: str, snapshot: str) -> bool:
        with self._errors():
            answer = await self._rest.change("POST", f"{_path(keyspace)}/changed", {"snapshot": snapshot})
            self._note_time(answer["time_ms"])
            return answer["changed"] is not False


def _path(keyspace: str) -> str:
    return f"/v1/snapshots/{quote(keyspace, safe='')}"

"""Records a full restore in the cluster: when it began, what it has applied besides keys, and that it has finished.

Invariant: a repeated restore applies no settings, credentials or limits again, so it undoes no later change to them.
Invariant: the cluster becomes a descendant, which may continue the source's archive, only once its data is there.
"""

from kvstore.backups.restore.source import Source
from kvstore.base import documents
from kvstore.base.documents import ClusterOrigin, RestoredPart
from kvstore.remote.failure import CommandFailed
from kvstore.remote.reporting import note, warn
from kvstore.remote.rest import Rest


class RestoreOrigin:
    """Without `begin`, every part counts as new."""

    def __init__(self, rest: Rest, source: Source) -> None:
        self._rest = rest
        self._source = source
        self._clusters = list(dict.fromkeys([source.manifest.cluster, *source.clusters]))
        self._origin: ClusterOrigin | None = None

    async def begin(self, *, is_resumed: bool) -> None:
        """Raises CommandFailed."""
        source, cluster = self._source, self._clusters[0]
        origin = ClusterOrigin(
            cluster=cluster, began_ms=source.began_ms, source=source.checksum, applied=[], promoted=False
        )
        for old in (await self._rest.get("/v1/ancestors", documents.Ancestors)).get("origins", ()):
            if old["cluster"] == cluster and is_resumed:
                origin["began_ms"] = old["began_ms"]
            if (old["cluster"], old["source"]) == (cluster, source.checksum) and (
                is_resumed or not source.manifest.records
            ):
                origin["applied"] = old["applied"]
        try:
            await self._store(origin)
        except CommandFailed as failed:
            if failed.code != "FORBIDDEN":  # grants are enough to restore keys; `finish` warns
                raise

    def is_new(self, part: RestoredPart) -> bool:
        """Says so if it is not."""
        if self._origin is None or part not in self._origin["applied"]:
            return True
        note(f"an earlier run has restored the {part}, so they stay as they are now")
        return False

    async def note_applied(self, parts: list[RestoredPart]) -> None:
        if self._origin is not None and parts:
            await self._store({**self._origin, "applied": [*self._origin["applied"], *parts]})

    async def _store(self, origin: ClusterOrigin) -> None:
        origins = [{**origin, "cluster": cluster} for cluster in self._clusters]
        await self._rest.change("POST", "/v1/ancestors", {"clusters": [], "origins": origins})
        self._origin = origin

    async def finish(self) -> None:
        """The cluster may now continue the archives of those that it replaces, and warns until a follower does."""
        location = self._source.location or None
        try:
            await self._rest.change("POST", "/v1/ancestors", {"clusters": self._clusters, "archive": location})
        except CommandFailed as failed:
            warn(f"the cluster has not recorded its origin, so `archive follow` needs --adopt: {failed.message}")

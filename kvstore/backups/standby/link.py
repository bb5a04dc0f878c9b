"""A cluster and an archive, as every command for sites needs them."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

import aiohttp

from kvstore.backups.archive.cuts import Cut
from kvstore.backups.archive.rollback import why_behind
from kvstore.backups.backup.fetch import Blocking
from kvstore.backups.backup.store import Store
from kvstore.backups.cluster.rest_cluster import RestCluster
from kvstore.backups.standby.ledger import Ledger
from kvstore.backups.standby.source import Source


@dataclass(frozen=True, slots=True)
class Link:
    ledger: Ledger
    cluster: RestCluster
    session: aiohttp.ClientSession
    url: str
    location: Store
    history: str | None
    blocking: Blocking

    async def source(self, *lineage: str, prefer: str = "") -> Source:
        return await self.blocking(partial(Source.open, self.location, self.history, lineage, prefer=prefer))

    async def why_behind(self, source: Source, heads: Sequence[Cut]) -> str:
        """See archive/rollback.py. Not for a standby. Raises KVError."""
        survey, site = await self.cluster.survey(), await self.cluster.site()
        return await why_behind(self.cluster, survey, site, source.manifest, heads)

"""Tells a refusal that lasts until the cluster is upgraded from one that passes.

Both are UNAVAILABLE, and released nodes give no `reason`, so the cluster version decides.
"""

from __future__ import annotations

from kvstore.base import documents
from kvstore.base.versions import OLDEST, ClusterVersion, Feature
from kvstore.remote.failure import CommandFailed
from kvstore.remote.rest import Rest, is_unavailable


async def allows(rest: Rest, feature: Feature) -> bool:
    """Raises CommandFailed if the cluster version cannot be read."""
    status = await rest.get("/v1/status", documents.Status)
    return ClusterVersion(status.get("cluster_version", OLDEST)).allows(feature)


async def version_in_routes(rest: Rest) -> ClusterVersion:
    """Read from the routes, which any caller with a grant may read. Raises CommandFailed."""
    return ClusterVersion((await rest.get("/v1/routes", documents.Routes)).get("cluster_version", OLDEST))


async def needs_upgrade(rest: Rest, failed: CommandFailed, feature: Feature) -> bool:
    """False if the cluster version cannot be read, so that the caller keeps trying."""
    if not is_unavailable(failed):
        return False
    try:
        return not await allows(rest, feature)
    except CommandFailed:
        return False

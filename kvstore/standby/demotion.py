"""The ways out of the active role: a demotion, the mark of another cluster's promotion, and becoming a standby.

Invariant: a demotion stores its last cuts only after every shard has refused writes in its log.
Invariant: a cluster that may hold writes which the archive lacks is overwritten only after an operator's command.
"""

import logging
from contextlib import suppress
from functools import partial
from typing import Any
from urllib.parse import quote

import aiohttp

from kvstore.archive.catalog import NoArchive
from kvstore.archive.cluster import Descent
from kvstore.archive.cuts import ClusterManifest, Cut
from kvstore.archive.follower import Follower
from kvstore.archive.ownership import is_replaced
from kvstore.base.site import CONDITIONS, Following
from kvstore.remote.archive_reports import location_of
from kvstore.remote.failure import CommandFailed
from kvstore.remote.reporting import warn
from kvstore.remote.rest_cluster import RestCluster
from kvstore.standby.applier import Link
from kvstore.standby.ledger import Ledger
from kvstore.standby.shards import announce_role

logger = logging.getLogger("kvstore.archive")

UNARCHIVED = "its writes since its last cut are in no archive, and a standby's first load discards them"


async def _fence(ledger: Ledger, session: aiohttp.ClientSession) -> None:
    if ledger.role == "active":
        await ledger.change(role="fenced")
    await announce_role(ledger, session)


async def give_way(ledger: Ledger, session: aiohttp.ClientSession, newest: ClusterManifest) -> None:
    """For a follower that has read a promotion's mark. Raises CommandFailed and KVError."""
    await ledger.open()  # first: if this cluster is promoted meanwhile, its turn changes
    descent = await RestCluster(ledger.rest).descent()
    if ledger.role in ("active", "fenced") and is_replaced(newest, ledger.cluster, descent):
        await _fence(ledger, session)
        logger.error("cluster %s was promoted, so this cluster now refuses clients", newest.cluster)


async def demote(link: Link, follower: Follower) -> list[Cut]:
    """Returns the last cuts, if it has stored them. `follower` must accept a fenced cluster.

    Raises CommandFailed, and the errors of the archive and the follower.
    """
    ledger = link.ledger
    if ledger.role in ("standby", "promoting"):
        raise CommandFailed("REFUSED", f"the cluster {CONDITIONS[ledger.role]}", hint="demote the active site")
    source = await link.source(ledger.cluster, prefer=ledger.cluster)
    if ledger.role == "demoted":
        return []
    heads = []
    if source.manifest.cluster == ledger.cluster:
        source.require_whole_cluster()
        await follower.cut()  # the slow part, and any failure, come before clients are refused
        await ledger.read()
        await _fence(ledger, link.session)
        heads = await follower.release()
    elif ledger.cluster in source.manifest.earlier or is_replaced(source.manifest, ledger.cluster, Descent()):
        await _fence(ledger, link.session)
        warn(f"cluster {source.manifest.cluster} has taken over from this one; {UNARCHIVED}")
    else:
        hint = "start kvctl archive follow first"
        raise CommandFailed("REFUSED", f"the archive belongs to cluster {source.manifest.cluster}", hint=hint)
    await ledger.change(role="demoted")
    return heads


async def _is_empty(ledger: Ledger) -> bool:
    for name, row in (await ledger.keyspaces()).items():
        if row["suspended"]:  # it cannot be read, and somebody has had a reason
            return False
        path = f"/v1/kv/{quote(name, safe='')}?limit=1"
        page = await ledger.get(path, dict[str, Any])
        while page["cursor"] is not None and not page["items"]:
            page = await ledger.get(f"{path}&cursor={quote(page['cursor'], safe='')}", dict[str, Any])
        if page["items"]:
            return False
    return True


async def why_no_standby(link: Link) -> str:
    """For an active cluster. Raises CommandFailed and the archive's errors."""
    if not await _is_empty(link.ledger):
        return "the cluster is active, and is not empty"
    with suppress(NoArchive):  # the active site may be set up later
        if (await link.source(prefer=link.ledger.cluster)).manifest.cluster == link.ledger.cluster:
            return "the cluster is active, and owns the archive"
    return ""


async def has_successor(link: Link) -> bool:
    """Whether another cluster has stored a cut of each of its keyspaces. Until then, this one keeps its data."""
    source = await link.source(link.ledger.cluster)
    source.require_whole_cluster()

    def is_successors(series: str) -> bool:
        head = source.archive.newest(source.archive.series(series))
        return head is not None and head.keyspace.cluster != link.ledger.cluster

    return await link.blocking(partial(all, map(is_successors, source.manifest.keyspaces)))


async def become_standby(link: Link) -> None:
    """An active cluster must be empty, and any other must have a successor. Raises CommandFailed."""
    ledger = link.ledger
    source = "" if ledger.role == "active" else ledger.cluster
    await ledger.change(role="standby", following=Following(applier="", location=location_of(link.url), source=source))
    logger.info("the cluster is now a standby, and refuses clients until it is promoted")

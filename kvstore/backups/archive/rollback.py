"""Notices that a cluster is behind its own archive, as when its disks were put back to a snapshot.

Its cuts would take a standby back in time, so it must store none.

Invariant: only evidence counts, never a doubt: a keyspace that does not answer is checked again by its next cut.
"""

import asyncio
import math
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from kvstore.backups.archive.cluster import Cluster, SiteView, Survey
from kvstore.backups.archive.cuts import ClusterManifest, Cut
from kvstore.base.errors import Code, KVError
from kvstore.base.times import format_ms
from kvstore.operations.snapshots import SnapshotToken
from kvstore.system.retries import retry

PIN_TTL_MS = 5_000
KEYSPACES_AT_ONCE = 16
PATIENCE_SECONDS = 15.0  # with all keyspaces together, whose shards may be electing leaders
PAUSE_SECONDS = 0.2


def lost_writes(snapshot: str, head: Cut) -> str:
    """Says so if the keyspace's new snapshot has a lower revision than its cut, in any range. Raises Invalid."""
    now, before = (SnapshotToken.decode(one, head.keyspace.origin).position for one in (snapshot, head.snapshot))
    for start, end, revision in before.within(b"", b""):
        if any(reached < revision for _, _, reached in now.within(start, end)):
            return f"keyspace {head.keyspace.name} lacks writes of its cut of {format_ms(head.time_ms)}"
    return ""


def later_period(period: int, heads: Sequence[Cut]) -> str:
    """Says so if a site that was promoted after that period began has stored a cut."""
    later = max((head.keyspace.period for head in heads), default=0)
    return f"it lacks the writes since the promotion of {format_ms(later)}" if later > period else ""


async def why_behind(
    cluster: Cluster, survey: Survey, site: SiteView, newest: ClusterManifest, heads: Sequence[Cut]
) -> str:
    """Empty if the cluster has all that the history's `heads` have. It takes a snapshot of each keyspace."""
    own = [head for head in heads if head.snapshot and head.keyspace.active_period == survey.active_period]
    if reason := later_period(site.period, heads):
        return reason
    if site.role == "active" and any(head.keyspace.series in newest.released for head in own):
        return "it has forgotten its demotion"
    if lost := [head.keyspace.name for head in own if head.keyspace.number >= (site.next_keyspace or math.inf)]:
        return f"it has forgotten keyspace {lost[0]}"
    now, slots = asyncio.get_running_loop().time, asyncio.Semaphore(KEYSPACES_AT_ONCE)
    deadline, names = now() + PATIENCE_SECONDS, {one.series: one.name for one in survey.keyspaces}

    def may_pass(error: KVError) -> bool:
        return now() < deadline and error.code in (Code.UNAVAILABLE, Code.TIMEOUT, Code.OVERLOADED)

    async def check(head: Cut) -> str:
        reason, name = "", names[head.keyspace.series]
        async with slots:
            with suppress(KVError):
                take = partial(cluster.take, name, PIN_TTL_MS)
                snapshot = await retry(take, KVError, when=may_pass, pause=lambda *_: PAUSE_SECONDS)
                reason = lost_writes(snapshot, head)
                await cluster.renew(name, snapshot, 0)
        return reason

    return max(await asyncio.gather(*(check(head) for head in own if head.keyspace.series in names)), default="")

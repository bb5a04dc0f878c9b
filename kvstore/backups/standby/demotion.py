"""The ways out of the active role: a demotion, a follower's finding in the archive, and becoming a standby.

Invariant: a demotion stores its last cuts only after every shard has refused writes in its log.
Invariant: a cluster that may hold writes which the archive lacks is overwritten only after an operator's command.
"""

import logging
from contextlib import suppress
from functools import partial
from itertools import batched
from typing import Any
from urllib.parse import quote

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.archive import greetings
from kvstore.backups.archive.catalog import NoArchive
from kvstore.backups.archive.cluster import Descent
from kvstore.backups.archive.cuts import Cut
from kvstore.backups.archive.guest import Guest
from kvstore.backups.archive.histories import histories_in
from kvstore.backups.archive.ownership import Behind, Replaced, is_replaced
from kvstore.backups.cluster.archive_reports import location_of
from kvstore.backups.standby.configuration import read_policy
from kvstore.backups.standby.ledger import Ledger
from kvstore.backups.standby.link import Link
from kvstore.backups.standby.shards import announce_role
from kvstore.backups.standby.source import Source
from kvstore.base.site import CONDITIONS, ENTRIES_MAX, OWN, AppliedCut, Following, KeyspaceCut
from kvstore.remote.failure import CommandFailed
from kvstore.remote.reporting import warn

logger = logging.getLogger("kvstore.archive")

UNARCHIVED = "its writes since its last cut are in no archive, and are discarded once it is the standby"
GUEST_ROLES = ("active", "fenced", "demoted")


async def _fence(link: Link) -> None:
    if link.ledger.role == "active":
        await link.ledger.transit("fence")
    await announce_role(link.ledger, link.session)


async def give_way(link: Link, finding: Replaced | Behind) -> None:
    """For a follower. Raises CommandFailed and KVError, or the finding if the cluster has no other site to yield to."""
    ledger = link.ledger
    await ledger.open()  # first: if this cluster is promoted meanwhile, its turn changes
    if isinstance(finding, Replaced):
        still_holds = is_replaced(finding.newest, ledger.cluster, await link.cluster.descent())
    elif finding.has_standby or ledger.paired:
        still_holds = finding.period == ledger.period
    else:
        raise finding
    if still_holds and ledger.role in ("active", "fenced"):
        await _fence(link)
        logger.error("%s; this cluster now refuses clients", finding)


async def demote(link: Link, guest: Guest) -> list[Cut]:
    """Returns the last cuts, if it has stored them. `guest` must accept GUEST_ROLES.

    Raises CommandFailed, and the errors of the archive and the guest.
    """
    ledger = link.ledger
    if ledger.role not in GUEST_ROLES:
        raise CommandFailed("REFUSED", f"the cluster {CONDITIONS[ledger.role]}", hint="demote the active site")
    source = await link.source(ledger.cluster, prefer=ledger.cluster)
    is_owner, heads = source.manifest.cluster == ledger.cluster, []
    if ledger.role == "demoted" and (source.manifest.released or not is_owner):
        return []
    if is_owner:
        source.require_whole_cluster()
        await guest.cut()  # the slow part, and any failure, come before clients are refused
        await ledger.read()
        await _fence(link)
        heads = await guest.release(partial(_confirm_fence, ledger, ledger.epoch))
    elif ledger.cluster in source.manifest.earlier or is_replaced(source.manifest, ledger.cluster, Descent()):
        await _fence(link)
        warn(f"cluster {source.manifest.cluster} has taken over from this one; {UNARCHIVED}")
        if revived := await _revived_credentials(link, source):
            warn(f"revoked, rotated or narrowed only here; repeat that there: {', '.join(revived[:20])}")
    else:
        hint = "start kvctl archive follow first"
        raise CommandFailed("REFUSED", f"the archive belongs to cluster {source.manifest.cluster}", hint=hint)
    await ledger.transit("give up")
    return heads


async def _confirm_fence(ledger: Ledger, epoch: int) -> None:
    """The empty change fails any promotion of this cluster that is under way. A later one marks the archive last."""
    await ledger.read()
    if ledger.epoch != epoch:
        raise CommandFailed("REFUSED", "another command has promoted the cluster", hint="see kvctl standby status")
    await ledger.change()


async def _revived_credentials(link: Link, source: Source) -> list[str]:
    """Those that the successor still has as this cluster last archived them, although it has changed them since."""
    ledger, newest = link.ledger, source.manifest
    last = newest
    with suppress(BackupDamaged):  # it has been pruned
        last = await link.blocking(partial(source.archive.cluster_at, newest.replaced.get(ledger.cluster, 1) - 1))
    if last.cluster != ledger.cluster:
        return []
    own = {one.name: one for one in (await read_policy(ledger)).credentials}
    kept = [one for one in last.policy.credentials if one in newest.policy.credentials]
    return sorted(
        one.name
        for one in kept
        if (here := own.get(one.name)) is None
        or here.token_hash != one.token_hash
        or any(map(here.may_have_lost, one.grants))
    )


async def _is_empty(ledger: Ledger) -> bool:
    for name, row in (await ledger.keyspaces()).items():
        if row["suspended"] or row.get("restoring"):  # it cannot be read, and somebody has had a reason
            return False
        path = f"/v1/kv/{quote(name, safe='')}?limit=1"
        page = await ledger.get(path, dict[str, Any])
        while page["cursor"] is not None and not page["items"]:
            page = await ledger.get(f"{path}&cursor={quote(page['cursor'], safe='')}", dict[str, Any])
        if page["items"]:
            return False
    return True


async def why_no_standby(link: Link, *, may_be_first: bool) -> str:
    """For an active cluster, which `may_be_first` to use the archive. Raises CommandFailed and the archive's errors."""
    if link.ledger.paired:
        return "the cluster is the active one of two sites"
    if not await _is_empty(link.ledger):
        return "the cluster is active, and is not empty"
    try:
        source = await link.source(prefer=link.ledger.cluster)
    except NoArchive:  # otherwise the active site may be set up later
        return "the cluster is the first site" if may_be_first else ""
    return "the cluster is active, and owns the archive" if source.manifest.cluster == link.ledger.cluster else ""


async def succeed(link: Link) -> bool:
    """Make a demoted cluster the standby, if another period has stored a cut since its own. Returns whether it did.

    Each keyspace counts as whole with its own data, so a failover back need not wait for the successor's bases.
    """
    ledger, source = link.ledger, await link.source(link.ledger.cluster)
    source.require_whole_cluster()
    last_cuts, own = await link.blocking(source.last_cuts), (ledger.cluster, ledger.period)
    reached = last_order(last_cuts, own)
    if not any(cut.order > reached and cut.keyspace.series in source.manifest.keyspaces for cut in last_cuts):
        return False
    own_cuts = [cut for cut in last_cuts if cut.keyspace.active_period == own]
    # After a rollback its data is older than its own cuts, which it loads like any others.
    is_current = source.manifest.cluster != ledger.cluster and not await link.why_behind(source, own_cuts)
    revisions, kept = await announce_role(ledger, link.session), []
    for one in (await link.cluster.survey()).keyspaces if is_current else ():
        cut = AppliedCut(
            archive=source.archive.id, cluster=ledger.cluster, series=one.series, period=ledger.period, checksum=OWN,
            time_ms=reached[1] or ledger.period, revision=revisions.get(one.name, 0),
        )  # fmt: skip
        kept.append(KeyspaceCut(one.number, cut))
    first, *others = list(batched(kept, ENTRIES_MAX, strict=False)) or [()]
    await become_standby(link, first)
    for cuts in others:
        await ledger.change(cuts=cuts)
    return True


def last_order(last_cuts: list[Cut], active_period: tuple[str, int]) -> tuple[int, int]:
    """A cut with a higher `order` was stored after that period."""
    times_ms = [cut.time_ms for cut in last_cuts if cut.keyspace.active_period == active_period]
    return active_period[1], max(times_ms, default=0)


async def become_standby(link: Link, cuts: tuple[KeyspaceCut, ...] = ()) -> None:
    """Raises CommandFailed."""
    ledger = link.ledger
    source = "" if ledger.role == "active" else ledger.cluster
    following = Following(applier="", location=location_of(link.url), source=source, kept=ledger.own)
    await ledger.transit("stand by", following=following, cuts=cuts)
    logger.info("the cluster is now a standby, and refuses clients until it is promoted")


async def unpair(link: Link) -> None:
    """For the active site, once no standby is left. Raises CommandFailed and the archive's errors."""
    ledger = link.ledger
    if ledger.role != "active" or (await link.cluster.site()).is_closed:
        hint = "kvctl standby promote makes it serve, once you know that no other site does"
        raise CommandFailed("REFUSED", "only a site that serves clients can be unpaired", hint=hint)
    for history in (await link.blocking(partial(histories_in, link.location))).values():
        await link.blocking(partial(greetings.withdraw, history))  # first, or its follower would pair it again
    if ledger.paired:
        await ledger.change(archive="", own=())

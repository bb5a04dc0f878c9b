"""Chooses the cuts of an archive that a restore reads, and says how they fall short of what the archive held.

Invariant: a restore that brings back less than the archive held fails, and names what is missing.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.archive.catalog import NotRestorable, Series
from kvstore.backups.archive.cuts import LAG_MARGIN_MS, Cut
from kvstore.backups.archive.ownership import is_related
from kvstore.backups.archive.series_writer import REPLACED
from kvstore.backups.archive.view import ArchiveView, revision_of
from kvstore.backups.backup.encryption import NotEncrypted
from kvstore.backups.restore.records import GAP_BEFORE_0_6
from kvstore.backups.restore.scope import Selection
from kvstore.base.times import format_ms
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed
from kvstore.remote.reporting import note, warn


@dataclass(frozen=True, slots=True)
class Chosen:
    """A cut whose chain was read. The chain is not kept: those of many keyspaces do not fit in memory."""

    series: Series
    cut: Cut
    revision: int  # the highest in the chain
    size: int  # of the chain's records


def stop_if_interrupted() -> None:
    """For long blocking work: Ctrl-C cancels the task, which otherwise takes effect only at its next await."""
    if (task := asyncio.current_task()) is not None and task.cancelling():
        raise asyncio.CancelledError


def pruned(keyspace: str) -> CommandFailed:
    hint = "stop the follower or raise its --retain, then restore a later time into empty keyspaces"
    return CommandFailed("NOT_RESTORABLE", f"the cut of keyspace {keyspace} was pruned during the restore", hint=hint)


@contextmanager
def naming_intact(archive: ArchiveView, keyspace: str, time_ms: int | None) -> Iterator[None]:
    """Turn damage to a keyspace's chain into an error that says which earlier time can be restored."""
    try:
        yield
    except (BackupDamaged, NotEncrypted) as error:
        if archive.was_pruned(keyspace, time_ms):
            raise pruned(keyspace) from None
        intact_ms = archive.newest_intact_ms(keyspace, time_ms, lambda _size: stop_if_interrupted())
        intact = None if intact_ms is None else format_ms(intact_ms)
        hint = f"is intact up to --at {intact}" if intact else "has no earlier cut that is intact"
        raise CommandFailed(
            "DAMAGED",
            str(error),
            hint=f"keyspace {keyspace} {hint}; --only restores others; kvctl archive list --check shows all losses",
            fields={"keyspace": keyspace, "newest_intact": intact},
        ) from None


def choose_cuts(archive: ArchiveView, time_ms: int | None, only: tuple[str, ...]) -> list[Chosen]:
    """In the order of the keyspaces' names."""
    newest = {span.keyspace.name: span for span in archive.spans()}
    damage = archive.damage_at(time_ms)
    # A damaged series has no known name. It cannot be a keyspace that is alive in another series at the time.
    if damage and (not only or any(name not in newest or newest[name].ended for name in only)):
        raise CommandFailed("DAMAGED", damage[0], hint="run kvctl archive verify; --only restores intact keyspaces")
    for name in only:
        if name not in newest:
            hint = f"it holds {', '.join(list(newest)[:20]) or 'none yet'}"
            raise CommandFailed(
                "NOT_FOUND", f"the archive has no keyspace {name!r}", hint=hint, exit_code=failure.NOT_FOUND
            )
    chosen, subject = [], None
    try:
        for subject in sorted(set(only) or {*archive.keyspaces(time_ms), *_awaiting_base(archive, time_ms)}):
            with naming_intact(archive, subject, time_ms):
                chosen.append(_choose(archive, subject, time_ms))
        if not chosen:
            raise NotRestorable("the archive has no cut of an existing keyspace")
    except NotRestorable as error:
        if damage:
            raise CommandFailed("DAMAGED", damage[0]) from None
        nearest = [] if time_ms is None else [format_ms(one) for one in archive.nearest_ms(time_ms, subject)]
        hints = [f"the nearest --at is {' or '.join(nearest)}"] if nearest else []
        hints += ["--only leaves out a keyspace"] if subject and not only else []
        hint = "; ".join([*hints, "kvctl archive list shows the restorable ranges"])
        raise CommandFailed("NOT_RESTORABLE", str(error), hint=hint, fields={"nearest": nearest}) from None
    for problem in damage:
        warn(f"another keyspace is damaged: {problem!r}")
    return chosen


def _awaiting_base(archive: ArchiveView, time_ms: int | None) -> list[str]:
    """For a restore without --at: the keyspaces whose newest cut is still the former site's, or a lost cluster's."""
    newest, owner = {span.keyspace.name: span for span in archive.spans()}, archive.cluster_at().cluster
    return [
        name
        for name in (archive.without_cut() if time_ms is None else ())
        if (span := newest.get(name)) and (span.ended == REPLACED if span.ended else span.keyspace.cluster != owner)
    ]


def _choose(archive: ArchiveView, keyspace: str, time_ms: int | None) -> Chosen:
    series, number = archive.locate(keyspace, time_ms)
    chain = archive.chain(series, number)
    revision = max(piece.header.revision for cut in chain for piece in cut.pieces)
    return Chosen(series, chain[-1], revision, sum(cut.size for cut in chain))


def selects(archive: ArchiveView, time_ms: int, chosen: list[Chosen]) -> bool:
    """Whether the time selects these cuts. It does not if one keyspace's cuts end before it."""
    try:
        return all(archive.locate(one.cut.keyspace.name, time_ms) == (one.series, one.cut.number) for one in chosen)
    except NotRestorable, BackupDamaged:
        return False


def lacking_at(archive: ArchiveView, cuts: list[Cut], time_ms: int, selection: Selection) -> list[str]:
    """How a restore of these cuts may differ from the cluster of that time."""
    unknown = _unseen_deletions(archive, cuts, time_ms) if selection.only else _unknown_keyspaces(archive, time_ms)
    return [*unknown, *_early_ends(archive, cuts, time_ms)]


def check_time(archive: ArchiveView, lacking: list[str], selection: Selection) -> None:
    """For a restore with --at. Raises CommandFailed unless nothing is lacking, or that is accepted."""
    _warn_of_successor(archive)
    if lacking and not selection.allow_stale:
        more = f"; and {len(lacking) - 3} more" if lacking[3:] else ""
        hint = "nothing was restored; --allow-stale accepts that, and kvctl archive list shows the restorable ranges"
        raise CommandFailed("STALE", "; ".join(lacking[:3]) + more, hint=hint, fields={"lacking": lacking})
    for text in lacking:
        warn(text)


def warn_of_newer_data(archive: ArchiveView, cuts: list[Cut], time_ms: int | None) -> None:
    _warn_of_successor(archive)
    for text in _early_ends(archive, cuts, time_ms):
        warn(text)


def _warn_of_successor(archive: ArchiveView) -> None:
    if successor := archive.cluster_at().successor:
        warn(f"the times of this history may come from a wrong clock; newer cuts are in history {successor}")


def _early_ends(archive: ArchiveView, cuts: list[Cut], time_ms: int | None) -> Iterator[str]:
    """A keyspace's cuts end or pause if they kept failing, if the follower stopped, or if --only left it out."""
    cluster = archive.cluster_at(time_ms)
    wanted_ms = time_ms or max(cluster.time_ms, *(span.to_ms for span in archive.spans()))
    for cut in cuts:
        keyspace, end_ms = cut.keyspace, archive.archived_until(cut)
        is_followed = not cluster.only or keyspace.name in cluster.only
        lag_ms = cluster.usual_lag_ms if is_followed and time_ms is None else LAG_MARGIN_MS  # behind other keyspaces
        if end_ms + lag_ms < wanted_ms:
            yield (
                f"keyspace {keyspace.name!r} was archived only until {format_ms(end_ms)}, "
                f"so it lacks any writes from then until {format_ms(wanted_ms)}"
            )


def _unknown_keyspaces(archive: ArchiveView, time_ms: int) -> Iterator[str]:
    """For a restore of all keyspaces, if the archive cannot tell which existed at the time."""
    if names := archive.maybe_pruned(time_ms):
        yield f"left out, because any cuts of that time are pruned: {', '.join(names[:20])}"
    cluster = archive.cluster_at(time_ms)
    later = archive.unseen_change(cluster)
    if later and later.unseen_from_ms is not None and later.unseen_from_ms + LAG_MARGIN_MS < time_ms:
        created = sorted(name for series, name in later.keyspaces.items() if series not in cluster.keyspaces)
        yield (
            "keyspaces, credentials, limits or settings changed while nothing was archived, from "
            f"{format_ms(later.unseen_from_ms)} to {format_ms(later.time_ms)}; the restore has those of before"
            + (f", and lacks the new keyspaces {', '.join(created[:20])}" if created else "")
        )


def _unseen_deletions(archive: ArchiveView, cuts: list[Cut], time_ms: int) -> Iterator[str]:
    """For a restore with --only. By that time, the name may have belonged to another keyspace, or to none."""
    later = archive.unseen_change(archive.cluster_at(time_ms))
    if later and later.unseen_from_ms is not None and later.unseen_from_ms + LAG_MARGIN_MS < time_ms:
        for keyspace in (cut.keyspace for cut in cuts):
            if keyspace.series not in later.keyspaces and (not later.only or keyspace.name in later.only):
                yield (
                    f"keyspace {keyspace.name!r} was deleted or replaced while nothing was archived, from "
                    f"{format_ms(later.unseen_from_ms)} to {format_ms(later.time_ms)}; the restore has that of before"
                )


def check_newest(archive: ArchiveView, chosen: list[Chosen], newest_ms: int) -> None:
    """For a restore without --at, whose user may expect an earlier cluster's data. Raises CommandFailed.

    Release 0.4 let an empty replacement continue an archive, and did not record lineage. Revisions tell them apart: a
    recovered or restored cluster continues far above its predecessor's.
    """
    owner, restored = archive.cluster_at(), {one.cut.keyspace.cluster for one in chosen}
    reached: dict[str, tuple[int, int]] = {}  # by cluster: its highest revision, and the time of its last cut
    for cut in archive.last_cuts():
        revision, time_ms = reached.get(cut.keyspace.cluster, (0, 0))
        reached[cut.keyspace.cluster] = max(revision, revision_of(cut)), max(time_ms, cut.time_ms)
    own = max((reached[cluster][0] for cluster in restored if cluster in reached), default=0)
    for cluster, (revision, time_ms) in sorted(reached.items(), key=lambda item: -item[1][1]):
        if cluster in restored or time_ms >= newest_ms or not revision:
            continue
        ends = [span.to_ms for span in archive.spans() if (span.keyspace.cluster, span.ended) == (cluster, REPLACED)]
        message = f"the newest cuts are of a cluster that replaced cluster {cluster} without its data"
        hint = f"--at {format_ms(min(ends, default=time_ms))} restores that cluster"
        if is_related(owner, cluster, []) or own >= revision + GAP_BEFORE_0_6:  # it may be a copy for testing
            note(f"the newest cuts are of cluster {owner.cluster}, which took over from cluster {cluster}; {hint}")
            return
        if own <= revision:
            raise CommandFailed("REFUSED", message, hint=f"{hint}, and --at {format_ms(newest_ms)} its replacement")
        warn(f"{message}; {hint}")


def shortfall(archive: ArchiveView, time_ms: int | None, selection: Selection) -> CommandFailed | None:
    """The error that ends a restore of all keyspaces, after the rest is written."""
    if missing := sorted(set(archive.without_cut(time_ms)).difference(_awaiting_base(archive, time_ms))):
        message = f"not restored, because the first base was never completed: {', '.join(missing[:20])}"
        return CommandFailed("INCOMPLETE", message, hint="all else is restored", fields={"missing": missing})
    cluster = archive.cluster_at(time_ms)
    earlier = archive.last_with_policy(cluster) if cluster.only and selection.new_name is None else None
    if earlier and (
        (selection.credentials and earlier.policy.credentials) or (selection.limits and earlier.policy.tenants)
    ):
        message = "credentials and limits were not restored, because a later follower ran with --only"
        hint = f"all else is restored; the archive has them as of --at {format_ms(earlier.time_ms)}"
        return CommandFailed("INCOMPLETE", message, hint=hint)
    return None

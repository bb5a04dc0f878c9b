"""Opens the history that a cluster may write to. Everything is read and decided before the first write.

The steps are: choose a history, follow it to its successor, check that the cluster is not behind it, let a closed
site serve, and store a ClusterManifest. If another process writes meanwhile, they begin again.

Invariant: a closed site is opened only by a reading of the archive that it is paired with, and needs no write to it.
"""

import logging
from dataclasses import replace
from datetime import timedelta
from functools import partial

from kvstore.backups.archive import greetings
from kvstore.backups.archive.catalog import Archive
from kvstore.backups.archive.claim import STEP_BACK_MS_MAX, Claim
from kvstore.backups.archive.cluster import SiteView, Survey
from kvstore.backups.archive.cuts import ClusterManifest
from kvstore.backups.archive.histories import history_at
from kvstore.backups.archive.history import CLOCK_WARNING_MS, CONTESTED, OpenHistory, Stored
from kvstore.backups.archive.location import choose_history
from kvstore.backups.archive.ownership import Behind, Choice, Gone, Inactive
from kvstore.backups.archive.rollback import later_period, why_behind
from kvstore.backups.archive.setup import Options, Setup
from kvstore.backups.backup.store import AlreadyExists, StoreError
from kvstore.base.errors import NotFound, Unavailable
from kvstore.base.site import CONDITIONS
from kvstore.base.times import format_ms

logger = logging.getLogger("kvstore.archive")

RETAIN_SECONDS = 7 * 86_400.0  # of a new archive
ATTEMPTS_MAX = 100


async def open_history(setup: Setup, *, guest: bool) -> OpenHistory:
    """Take over the cluster's history, or create it. Raises any error of the cluster or store, or Refused."""
    for _ in range(ATTEMPTS_MAX):
        try:
            if (history := await _Opening(setup, await setup.cluster.survey(), guest=guest).run()) is not None:
                return history
        except AlreadyExists:  # another follower wrote first
            pass
    raise StoreError(CONTESTED)


class _Opening:
    """One attempt."""

    def __init__(self, setup: Setup, survey: Survey, *, guest: bool) -> None:
        self._setup = setup
        self._survey = survey
        self._guest = guest

    async def run(self) -> OpenHistory | None:
        """None if the histories have changed."""
        setup, survey = self._setup, self._survey
        if survey.role not in setup.options.roles:
            raise Inactive(f"the cluster {CONDITIONS.get(survey.role, 'is not active')}, so it stores no cuts")
        site = await self._site() if survey.paired and not setup.options.only else None  # first, for its ticket
        choice = await choose_history(
            setup.cluster, survey.cluster, setup.location, setup.blocking, adopt=setup.options.adopt, guest=self._guest
        )
        if (stored := await self._read(choice)) is None:
            return None
        options = _continuing(setup.options, stored.claim.manifest or stored.closed, guest=self._guest)
        known = {one.name for one in survey.keyspaces} | {head.keyspace.name for head in stored.heads}
        if unknown := [name for name in options.only if name not in known]:
            raise NotFound(f"there is no keyspace {unknown[0]!r}, or you have no grant on it")
        is_paired = survey.paired in choice.archives
        if (newest := stored.claim.manifest) is not None:
            await self._require_current(site, stored, newest, is_paired=is_paired)
        elif stored.closed is None and not choice.problem and await self._expects_archive():
            raise Gone("the location is empty, but the cluster has had an archive")
        if site is not None and site.is_closed and is_paired and not await self._let_serve(site, stored):
            return None
        history = OpenHistory(setup, options, survey, stored, is_paired=is_paired)
        if newest is not None and history.must_close() and await history.close():
            return None
        await history.begin(survey)
        self._comment(history, options, newest)
        return history

    async def _expects_archive(self) -> bool:
        """A paired site's own service does, also before it has reported one."""
        return bool(self._survey.paired and self._setup.options.pairs) or await self._setup.cluster.knows_archive()

    async def _site(self) -> SiteView:
        site, survey = await self._setup.cluster.site(), self._survey
        if (site.role, site.period) != (survey.role, survey.period):
            raise Unavailable("the node has yet to learn of a change of the cluster's role")
        return site

    async def _read(self, choice: Choice) -> Stored | None:
        setup, cluster, name = self._setup, self._survey.cluster, choice.history
        closed: ClusterManifest | None = None
        while True:
            archive = Archive(history_at(setup.location, name))
            claim = Claim(archive, setup.rng, guest=self._guest, closed=closed)
            if (newest := await setup.blocking(claim.read)) is None:
                return Stored(name, archive, claim, closed, None, [])
            if newest.cluster not in (cluster, choice.takes_from):  # a third cluster has got it since it was chosen
                return None
            if choice.marks and newest.cluster == choice.takes_from:
                await setup.blocking(
                    partial(claim.take_over, cluster, setup.cluster.time_ms() or setup.clock.wall_ms())
                )
                return None
            if not newest.successor:
                idle = await setup.blocking(archive.idle_record)
                return Stored(name, archive, claim, closed, idle, await setup.blocking(archive.heads))
            logger.warning("the cluster's clock was set back, so cuts continue in history %s", newest.successor)
            name, closed = newest.successor, newest

    async def _require_current(
        self, site: SiteView | None, stored: Stored, newest: ClusterManifest, *, is_paired: bool
    ) -> None:
        """Without a standby, each keyspace is checked only by its next cut, so that none waits for another."""
        setup, survey = self._setup, self._survey
        heads, has_standby = stored.heads, is_paired or setup.options.pairs
        if survey.can_pair and not setup.options.only:
            greeted = await setup.blocking(partial(greetings.addressed_to, stored.archive.store, survey.cluster))
            has_standby = has_standby or bool(greeted)
            if not (has_standby or newest.released or later_period(survey.period, heads)):
                return
            reason = await why_behind(setup.cluster, survey, site or await self._site(), newest, heads)
        else:
            reason = later_period(survey.period, heads)
        if reason:
            raise Behind(reason, survey.period, has_standby=has_standby)

    async def _let_serve(self, site: SiteView, stored: Stored) -> bool:
        """The checks may have outlasted the first ticket, so the newest manifest is read again after a second one."""
        setup, checked = self._setup, stored.claim.manifest or stored.closed
        again = await self._site()
        newest = await setup.blocking(stored.archive.intact_cluster) if stored.claim.manifest else checked
        if not again.has_leader_of(site) or newest != checked:
            return False
        await setup.cluster.open(again.ticket)
        logger.info("no other site is active, so the cluster serves clients")
        return True

    def _comment(self, history: OpenHistory, options: Options, newest: ClusterManifest | None) -> None:
        if newest is None:
            logger.info("beginning a new archive")
        elif not self._guest:
            _warn_of_less(options, newest)
        shared = history.shared
        if shared.latest_ms > shared.now_ms() + CLOCK_WARNING_MS:
            logger.warning("the clock is behind the archive; cuts are labelled %s", format_ms(shared.latest_ms))
        if abs(shared.now_ms() - self._setup.clock.wall_ms()) > STEP_BACK_MS_MAX:
            now = format_ms(shared.now_ms())
            logger.warning("cuts take the cluster's time, %s, which differs from this machine's", now)


def _warn_of_less(options: Options, stored: ClusterManifest) -> None:
    """Say so if these options protect less than the archive's have."""
    assert options.retain is not None
    if int(options.retain * 1_000) < stored.retain_ms:
        new, old = timedelta(seconds=options.retain), timedelta(milliseconds=stored.retain_ms)
        logger.warning("the retention falls from %s to %s, so older cuts will be deleted", old, new)
    if options.only and not (stored.only and set(stored.only) <= set(options.only)):
        logger.warning("keyspaces other than %s are no longer archived", ", ".join(options.only))


def _continuing(options: Options, newest: ClusterManifest | None, *, guest: bool) -> Options:
    """The options, completed from the archive. A guest changes none that are stored."""
    if newest is None:
        return replace(options, retain=options.retain or RETAIN_SECONDS)
    if guest and newest.follower:
        options = replace(options, interval=newest.interval_ms / 1_000, only=newest.only)
    return replace(options, retain=options.retain or newest.retain_ms / 1_000)

"""The process that runs beside a site, and does what the site's role calls for (base/site.py has the transitions).

    active      archive it; fence it if the archive shows that it was replaced, or has lost writes
    demoted     make it the standby, once its successor has stored a cut
    standby     apply the cuts
    others      wait for the operator

Invariant: it never makes a site active, and overwrites only one that was demoted or is empty.
"""

import asyncio
import logging
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

from kvstore.backups.archive.claim import Superseded
from kvstore.backups.archive.follower import Follower
from kvstore.backups.archive.location import is_followed
from kvstore.backups.archive.ownership import Behind, Inactive, Replaced
from kvstore.backups.backup.encryption import KeyMismatch
from kvstore.backups.cluster.archive_reports import report_ages
from kvstore.backups.standby import demotion
from kvstore.backups.standby.applier import ARCHIVE_ERRORS, Applier
from kvstore.backups.standby.link import Link
from kvstore.base.errors import KVError
from kvstore.base.site import CONDITIONS
from kvstore.base.tasks import Tasks
from kvstore.remote.failure import TEMPORARY, CommandFailed

logger = logging.getLogger("kvstore.archive")

ROLE_POLL_SECONDS = 0.5
SUCCESSOR_POLL_SECONDS = 2.0
LAST_CUT_SECONDS = 20.0  # service managers allow 30 s before they kill
STOP_SECONDS = 5.0  # for releasing pins and discarding uploads; being killed is safe too


class Service:
    """Without a `follower` it ends once the site is active. Unless it `applies`, it only waits while that is not."""

    def __init__(self, link: Link, follower: Follower | None, *, applies: bool) -> None:
        self._link = link
        self._follower = follower
        self._applies = applies
        self._is_waiting = True  # there is nothing for a last cut to store

    async def run(self, stop: asyncio.Event) -> None:
        """Raises CommandFailed, and the follower's errors that will not pass."""
        if await until_stopped(stop, self._serve()):
            logger.info("the cluster was promoted; start kvctl archive follow, unless it is running")
        elif self._follower is not None and not self._is_waiting:
            stop.clear()
            with suppress(Inactive):
                await _last_cut(self._follower, stop)

    async def _serve(self) -> None:
        if self._applies:
            await self._begin()
        if (follower := self._follower) is None:
            return await self._stand_by()
        is_first = True
        while True:
            self._is_waiting = False
            try:
                if is_first:
                    is_first = False
                    await _start(follower)
                await self._archive(follower)
            except (Replaced, Behind) as finding:
                self._is_waiting = True
                await self._give_way(finding)
            except Superseded:
                if not self._applies:
                    raise
                self._is_waiting = True
                await self._outlast_rival()
            except Inactive as error:
                self._is_waiting = True
                logger.info("%s until it is promoted", error)
                await (self._stand_by() if self._applies else self._await_promotion())

    async def _begin(self) -> None:
        """Make an empty cluster a standby. A wrong key fails here."""
        link = self._link
        await link.ledger.open()
        if link.ledger.role != "active":
            with suppress(*(set(ARCHIVE_ERRORS) - {KeyMismatch}), CommandFailed):  # a standby outlasts its archive
                await link.source()
        elif not (refusal := await demotion.why_no_standby(link, may_be_first=self._follower is not None)):
            await demotion.become_standby(link)
        elif self._follower is None:
            hint = "a standby begins as an empty cluster, or as one that kvctl standby demote has closed"
            raise CommandFailed("REFUSED", refusal, hint=hint)

    async def _archive(self, follower: Follower) -> None:
        link, tasks = self._link, Tasks()
        logger.info("following every %g s into %s", follower.interval, link.url)
        try:
            tasks.spawn(report_ages(link.ledger.rest, link.url, follower))
            await follower.run()
        finally:
            await tasks.close()

    async def _give_way(self, finding: Replaced | Behind) -> None:
        try:
            await demotion.give_way(self._link, finding)
        except (CommandFailed, KVError) as error:
            if _code_of(error) in ("FORBIDDEN", "REFUSED"):
                message = f"{finding}, but this cluster cannot be made to refuse clients: {error.message}"
                raise CommandFailed("REFUSED", message, hint="stop its clients, and then its nodes") from None
            logger.warning("%s; fencing this cluster has failed, and will be retried: %s", finding, error.message)
        await asyncio.sleep(ROLE_POLL_SECONDS)

    async def _outlast_rival(self) -> None:
        """A paired site needs a follower, so this one continues if the other stops."""
        link = self._link
        logger.warning("another follower has taken over the archive; this one waits while that is running")
        with suppress(*ARCHIVE_ERRORS, CommandFailed):  # the next start reports it
            while True:
                source = await link.source(link.ledger.cluster, prefer=link.ledger.cluster)
                is_own = source.manifest.cluster == link.ledger.cluster
                if not (is_own and await is_followed(source.archive, source.manifest, link.blocking)):
                    return

    async def _await_promotion(self) -> None:
        """Unlike the ledger, the routes need no role."""
        while True:
            await asyncio.sleep(ROLE_POLL_SECONDS)
            with suppress(CommandFailed):
                if "role" not in await self._link.ledger.rest.routes():
                    return

    async def _stand_by(self) -> None:
        """Until the cluster is active."""
        link, ledger, said = self._link, self._link.ledger, ""
        while True:
            waiting = ""
            try:
                await ledger.read()
                if ledger.role == "active":
                    return
                if ledger.role == "standby":
                    await Applier(link).run()
                elif ledger.role != "demoted":
                    waiting = f"the cluster {CONDITIONS[ledger.role]}"
                elif not await demotion.succeed(link):
                    waiting = "another cluster has yet to be promoted, and to store a cut"
            except CommandFailed as failed:
                waiting = "; ".join(filter(None, (failed.message, failed.hint)))
            except (*ARCHIVE_ERRORS, KVError) as error:
                waiting = str(error)
            if waiting and waiting != said:
                logger.info("waiting: %s", said := waiting)
            await asyncio.sleep(SUCCESSOR_POLL_SECONDS if ledger.role == "demoted" and waiting else ROLE_POLL_SECONDS)


def _code_of(error: CommandFailed | KVError) -> str:
    return error.code if isinstance(error, CommandFailed) else error.code.name


async def _start(follower: Follower) -> None:
    """A mistake in the options must fail at once. `run` repeats the start of a cluster that is not ready."""
    try:
        await follower.start()
    except KVError as error:
        if _code_of(error) not in (*TEMPORARY, "CONFLICT"):
            raise


async def _last_cut(follower: Follower, stop: asyncio.Event) -> None:
    """Raises CommandFailed unless the archive then holds every write that was acknowledged before the stop."""
    hint = "the latest writes may not be in the archive; kvctl archive cut stores them"
    if follower.is_started:
        logger.info("taking a last cut; a second signal skips it")
        now = asyncio.get_running_loop().time
        deadline = now() + LAST_CUT_SECONDS
        if await until_stopped(stop, follower.catch_up(), LAST_CUT_SECONDS):
            if await until_stopped(stop, follower.repair(), deadline - now()):
                return
            if damage := follower.history.damage():
                raise CommandFailed("INCOMPLETE", f"the last cut cannot be restored: {damage}", hint=hint)
            logger.warning("the last cut is stored, but its chain was not checked again; run kvctl archive list")
            return
    raise CommandFailed("INCOMPLETE", "stopped without a last cut", hint=hint)


async def until_stopped(stop: asyncio.Event, work: Coroutine[Any, Any, None], seconds: float | None = None) -> bool:
    """Whether `work` ended before it was stopped or timed out. Raises its error."""
    working, stopped = asyncio.ensure_future(work), asyncio.ensure_future(stop.wait())
    try:
        await asyncio.wait([working, stopped], timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        if working.done():
            working.result()
        return working.done()
    finally:
        working.cancel()
        stopped.cancel()
        await asyncio.wait([working, stopped], timeout=STOP_SECONDS)

"""A history that a process has opened: its claim, a writer for each keyspace, and the single steps of writing.

`follower` repeats these steps, each at its own pace, and `guest` takes them once.

Invariant: it belongs to one active period of one cluster. With any other, its methods raise Outdated.
Invariant: a failure of one keyspace, of the meta group or of retention delays no cut of another keyspace.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.archive import cuts, greetings, retention
from kvstore.backups.archive.audit import OnRead
from kvstore.backups.archive.catalog import Archive
from kvstore.backups.archive.chain_maintenance import ChainMaintenance
from kvstore.backups.archive.claim import STEP_BACK_MS_MAX, Claim
from kvstore.backups.archive.cluster import SiteView, Survey
from kvstore.backups.archive.cuts import CLUSTER, ClusterManifest, Cut, IdleRecord, KeyspaceInfo
from kvstore.backups.archive.location import Neighbours
from kvstore.backups.archive.series_writer import REPLACED, Overtaken, SeriesWriter, Shared
from kvstore.backups.archive.setup import TEMPORARY, Options, Setup
from kvstore.backups.backup.fetch import Fetcher
from kvstore.backups.backup.manifest import TIME_OFFSET
from kvstore.backups.backup.store import AlreadyExists, DiskFull, StoreError, put

logger = logging.getLogger("kvstore.archive")

CLOCK_WARNING_MS = 1_000
OVERTAKEN_MAX = 3  # in a row, before it counts as a failure
CONTESTED = "another process keeps writing to the archive, or deleting from it"


class Outdated(Exception):
    """The history is closed or must be, or the cluster has another id, role or period, or is closed. Open it again."""


@dataclass(frozen=True, slots=True)
class Stored:
    """What an opening has read."""

    name: str  # of the history
    archive: Archive
    claim: Claim
    closed: ClusterManifest | None  # the last manifest of the history that this one succeeds
    idle: IdleRecord | None
    heads: list[Cut]


@dataclass(frozen=True, slots=True)
class ArchiveCondition:
    """What the cluster monitors besides ages."""

    archive: str = ""  # the id of the history that is written to
    prune_error: str = ""  # why the last attempt to prune failed
    shared_with: str = ""  # a history at the same location that another cluster is writing


class OpenHistory:
    """Made by `opening.open_history`. The coroutines raise the errors of the cluster and store, and Refused."""

    def __init__(self, setup: Setup, options: Options, survey: Survey, stored: Stored, *, is_paired: bool) -> None:
        """`is_paired`: the site is paired with this history, or with one that it succeeds."""
        self._setup = setup
        self._loop = asyncio.get_running_loop()
        self.options, self.archive, self.claim = options, stored.archive, stored.claim
        self.neighbours = Neighbours(setup.location, stored.name)
        self.is_paired = is_paired
        cluster, blocking = setup.cluster, setup.blocking
        fetcher = Fetcher(cluster, self.archive.store, blocking, bytes_per_second=options.bytes_per_second)
        self.shared = Shared(
            cluster, self.archive, fetcher, blocking, setup.clock, setup.progress, self.claim.require_present
        )
        self.maintenance = ChainMaintenance(self.shared, self.claim, survey.cluster, setup.rng)
        self.left_out: list[str] = []  # the keyspaces that `only` excludes
        self.writers: dict[str, SeriesWriter] = {}  # by series
        self.endings: dict[str, str] = {}  # why a writer's keyspace is gone
        self._survey = survey  # the latest
        self._may_close = True
        self._prune_error = ""  # of the last attempt
        self._checked: dict[str, int] = {}  # by series, least recently checked first: the head's number at that time
        self._greeted: tuple[str, ...] = ()  # the greetings that the cluster knows of
        self._recorded = stored.idle.unchanged if stored.idle else {}  # in the stored IdleRecord
        self._present_at = self._loop.time()  # when the archive was last seen
        labels = [one.time_ms for one in (self.claim.manifest, stored.idle, *stored.heads) if one is not None]
        self._surveyed_ms = max(labels, default=0)  # when the cluster last equalled the newest ClusterManifest
        self.shared.latest_ms, self.shared.unchanged = self._surveyed_ms, dict(self._recorded)
        for head in stored.heads:
            if head.kind != "end":
                self._add_writer(head.keyspace)

    async def begin(self, survey: Survey) -> None:
        """Store the first ClusterManifest of this process. Raises AlreadyExists."""
        guest, is_new = self.claim.guest, self.claim.manifest is None
        try:
            await self._record_cluster(survey, always=not guest)
        except DiskFull:  # otherwise no follower would ever get to prune
            if guest or is_new or not self.options.prunes:
                raise
            with suppress(BackupDamaged):
                await self.maintenance.prune_to(self.shared.retain_ms)
            await self._record_cluster(survey, always=True)
        assert self.claim.manifest is not None
        self.shared.grace_ms, self._present_at = self.claim.manifest.grace_ms, self._loop.time()
        self._adopt(survey)
        await self._setup.attempt("pairing", self._pair)  # before the first cut, from which a standby can be promoted

    def ages(self) -> dict[int, float | None]:
        """By keyspace number: seconds since it last equalled its newest restorable cut, or None if not known yet."""
        unseen = self._loop.time() - self._present_at - self.options.interval
        return {
            writer.keyspace.number: None if (age := writer.age()) is None else max(age, unseen)
            for series, writer in self.writers.items()
            if series not in self.endings
        }

    @property
    def cluster_id(self) -> str:
        return self._survey.cluster

    def condition(self) -> ArchiveCondition:
        return ArchiveCondition(self.archive.id, self._prune_error, self.neighbours.written)

    def heads(self) -> list[Cut]:
        return [writer.head for writer in self.writers.values() if writer.head is not None]

    def damage(self) -> str:
        """Why some keyspace's newest cut cannot be relied on, if that is known."""
        return next(filter(None, (writer.needs_base for writer in self.writers.values())), "")

    def must_close(self) -> bool:
        """Only the cluster's clock closes a history."""
        now_ms = self._setup.cluster.time_ms()
        is_behind = now_ms is not None and self.shared.latest_ms > now_ms + STEP_BACK_MS_MAX
        return is_behind and self._may_close

    async def close(self) -> bool:
        """Name a successor, unless the location has too many histories. Raises AlreadyExists."""
        close = partial(self.claim.close, self._setup.location, self._survey.cluster)
        self._may_close = bool(await self._setup.blocking(close))
        return self._may_close

    async def check(self, on_read: OnRead | None = None) -> bool:
        """Check the keyspaces' newest chains. Returns whether all could be checked.

        Invariant: without `on_read`, the keyspaces that have had no cut since their last check take turns, so the
                   requests for idle ones do not grow with their number.
        """
        numbers = {series: writer.head.number for series, writer in self.writers.items() if writer.head}
        self._checked = {series: number for series, number in self._checked.items() if numbers.get(series) == number}
        resting = [] if on_read else list(self._checked)[1:]
        passed = all(writer.is_head_known for writer in self.writers.values())
        for series in [one for one in numbers if one not in resting]:
            if (writer := self.writers.get(series)) is None:
                continue
            self._checked.pop(series, None)
            if await self._setup.attempt(f"check of {writer.keyspace.name}", partial(writer.check, on_read)):
                self._checked[series] = numbers[series]
            else:
                passed = False
        return passed

    # -- keyspaces

    async def advance(self, series: str) -> bool:
        async def work() -> None:
            for _ in range(OVERTAKEN_MAX):
                with suppress(Overtaken):
                    await self.step(series)
                    return
            raise StoreError(CONTESTED)

        return await self._setup.attempt(f"keyspace {self.writers[series].keyspace.name}", work)

    async def step(self, series: str) -> bool:
        """Returns whether the keyspace's newest cut is now known to be current."""
        writer = self.writers[series]
        try:
            if series not in self.endings:
                return await writer.step()
            if await writer.end(self.endings[series]):
                del self.writers[series]
                self.endings.pop(series, None)
            return False
        except Overtaken:
            await self._setup.blocking(self.claim.require)
            raise

    async def survey(self) -> None:
        newest = await self._setup.blocking(self.claim.require)
        self._present_at = self._loop.time()
        for name in await self._setup.blocking(partial(self.archive.store.list, "wanted/")):
            found = cuts.NUMBERED.fullmatch(name)
            writer = self.writers.get(found["series"]) if found else None
            if found and writer and writer.head and writer.wanted < int(found["number"]) <= writer.head.number + 1:
                writer.wanted = int(found["number"])
        survey = await self._setup.cluster.survey()
        is_another = survey.active_period != self._survey.active_period or survey.role not in self.options.roles
        if is_another or survey.cluster != newest.cluster or newest.successor or self.must_close():
            raise Outdated
        if survey.is_closed:  # which may be true of that node alone
            await self.paired_site()
        self._survey = survey
        self.is_paired &= bool(survey.paired)
        self.is_paired |= survey.paired == self.archive.id
        try:
            await self._record_cluster(survey)
        except AlreadyExists:
            await self._setup.blocking(self.claim.require)
        finally:
            self._adopt(survey)

    async def paired_site(self) -> SiteView | None:
        """None unless the site is paired with this history. Raises Outdated if it waits for a new opening."""
        if not self.is_paired or self.options.only:
            return None
        site = await self._setup.cluster.site()
        if site.is_closed or site.role not in self.options.roles:
            raise Outdated
        return site

    def _adopt(self, survey: Survey) -> None:
        listed = {keyspace.series: keyspace for keyspace in survey.keyspaces}
        self.left_out = [keyspace.name for keyspace in survey.keyspaces if not self._is_followed(keyspace)]
        for series, keyspace in listed.items():
            self._add_writer(keyspace)
            if series in self.writers:
                self.writers[series].keyspace = keyspace
        self.endings = {
            series: retention.DELETED if writer.keyspace.active_period == survey.active_period else REPLACED
            for series, writer in self.writers.items()
            if series not in listed
        }

    def _is_followed(self, keyspace: KeyspaceInfo) -> bool:
        return not self.options.only or keyspace.name in self.options.only

    def _add_writer(self, keyspace: KeyspaceInfo) -> None:
        if keyspace.series not in self.writers and self._is_followed(keyspace):
            self.writers[keyspace.series] = SeriesWriter(self.shared, keyspace)

    # -- the idle record, and standbys

    async def record_idle(self, *, always: bool = False) -> None:
        newest, store = self.claim.manifest, self.archive.store
        assert newest is not None
        unchanged = {**self.shared.unchanged, CLUSTER: (newest.number, newest.time_ms)}
        if unchanged == self._recorded and not always:
            return
        answered = self._greeted if await self._setup.attempt("pairing", self._pair) else None
        record = IdleRecord(
            format=cuts.NEWEST_FORMAT if self._may_pair() else cuts.SHARED_FORMAT,
            archive=newest.archive,
            time_ms=self.shared.label(after=self.shared.latest_ms),
            unchanged=unchanged,
            standbys=answered if self._may_pair() else None,
        )
        record = cuts.sealed(record)

        def write() -> None:
            self.claim.require_present()
            put(store, cuts.idle_name(record), cuts.encode(record))

        def delete_older() -> None:
            for name in store.list("idle/", end=cuts.idle_name(record)):
                if cuts.IDLE.fullmatch(name):
                    store.delete(name)

        await self._setup.blocking(write)
        self._recorded = unchanged
        # No cut depends on this.
        await self._setup.attempt("deleting old idle records", partial(self._setup.blocking, delete_older))

    def _may_pair(self) -> bool:
        return self._survey.can_pair and not self.options.only

    async def _pair(self) -> None:
        """Pair the site if a standby has greeted it, unless it is paired with another archive."""
        setup, survey, store = self._setup, self._survey, self.archive.store
        if not self._may_pair() or (survey.paired and not self.is_paired):
            return
        names = await setup.blocking(partial(greetings.addressed_to, store, survey.cluster))
        is_known = survey.paired == self.archive.id and names == self._greeted
        if not is_known and (names or self.options.pairs or survey.paired not in ("", self.archive.id)):
            own = await setup.blocking(partial(greetings.own_credentials, store, names)) if names else None
            self.is_paired = await setup.cluster.pair(self.archive.id, own, was=survey.paired)
        self._greeted = names if self.is_paired else ()

    # -- the cluster's series

    async def _record_cluster(self, survey: Survey, *, always: bool = False) -> None:
        """Store a ClusterManifest if it would differ from the newest. Raises AlreadyExists."""
        options, newest = self.options, self.claim.manifest
        assert options.retain is not None
        shared = self.shared
        shared.retain_ms = int(options.retain * 1_000)
        shared.label()  # notices a pause
        shared.pause = retention.main_pause(shared.pause, newest.pause if newest else (0, 0), shared.retain_ms)
        fields: dict[str, Any] = {
            "format": cuts.SHARED_FORMAT,
            "interval_ms": int(options.interval * 1_000),
            "retain_ms": shared.retain_ms,
            "only": options.only,
            "cluster": survey.cluster,
        }
        if not options.only:
            fields["settings"], fields["policy"] = await self._setup.cluster.configuration()
        fields["keyspaces"] = {one.series: one.name for one in survey.keyspaces if self._is_followed(one)}
        fields["pause"] = shared.pause
        if survey.time_offset_ms or (newest is not None and TIME_OFFSET in newest.settings):
            fields["settings"] = {**fields.get("settings", {}), TIME_OFFSET: survey.time_offset_ms}
        changed = {name for name, value in fields.items() if newest is None or getattr(newest, name) != value}
        if always or changed or self.claim.needs_renewal:
            time_ms = shared.label(after=newest.time_ms if newest else 0)
            shared.usual_lag_ms = _usual_lag_ms(newest)
            if changed & {"settings", "policy", "keyspaces"}:
                fields["unseen_from_ms"] = shared.unseen_from_ms(self._surveyed_ms, time_ms)
            await self._setup.blocking(partial(self.claim.append, time_ms, fields))
            if newest is not None and newest.cluster != survey.cluster:
                logger.warning("cluster %s continues the archive of cluster %s", survey.cluster, newest.cluster)
        self._surveyed_ms, shared.usual_lag_ms = shared.latest_ms, _usual_lag_ms(self.claim.manifest)

    # -- retention

    async def maintain(self) -> None:
        """Merge long chains, one at a time, and prune. Failures that may pass are logged."""
        errors: list[str] = []

        async def attempt(work: Callable[[], Awaitable[None]], label: str = "") -> None:
            try:
                await work()
            except TEMPORARY as error:
                errors.append(f"{label}{error}")
                raise

        for writer in list(self.writers.values()):  # only a new base lets the chain before it expire
            activity = f"new base of {writer.keyspace.name}"
            rebase = partial(self.maintenance.rebase, writer, self.options.increments_max, self._setup.on_read)
            await self._setup.attempt(activity, partial(attempt, rebase, f"{activity}: "))
        if self.options.prunes:
            await self._setup.attempt("pruning", partial(attempt, partial(self.maintenance.prune, self.heads())))
        self._prune_error = errors[-1] if errors else ""


def _usual_lag_ms(manifest: ClusterManifest | None) -> int | None:
    return manifest.usual_lag_ms if manifest and manifest.format >= cuts.LINEAGE_FORMAT else None

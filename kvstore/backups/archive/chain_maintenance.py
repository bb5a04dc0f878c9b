"""A follower's maintenance of its history: when to merge a chain into a base, and how far to prune."""

import logging
import random
from collections.abc import Sequence
from functools import partial

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backup_format.scratch import ScratchFailed
from kvstore.backups.archive import retention
from kvstore.backups.archive.audit import OnRead
from kvstore.backups.archive.claim import Claim
from kvstore.backups.archive.cuts import Cut
from kvstore.backups.archive.series_writer import SeriesWriter, Shared
from kvstore.backups.backup.encryption import KeyMismatch
from kvstore.base.limits import MIB

logger = logging.getLogger("kvstore.archive")

REBASE_BYTES_MIN = 64 * MIB
REBASE_PIECES = 20_000  # a restore holds a chain's manifests in memory


class ChainMaintenance:
    """The coroutines raise the store's errors."""

    def __init__(self, shared: Shared, claim: Claim, cluster_id: str, rng: random.Random) -> None:
        self._shared = shared
        self._archive = shared.archive
        self._blocking = shared.blocking
        self._claim = claim
        self._cluster_id = cluster_id
        self._rng = rng
        self._swept: dict[str, int] = {}  # see `retention.prune`
        self._resting: dict[str, retention.Rest] = {}  # likewise
        self._judged: dict[str, str] = {}  # by series: the checksum of the last head that needed no merge
        self._retentions: dict[str, int] | None = None  # of the history's former owners

    async def rebase(self, writer: SeriesWriter, increments_max: int, on_read: OnRead) -> None:
        head, archive, name = writer.head, self._archive, writer.keyspace.name
        if head is None or head.kind != "increment" or writer.needs_base:
            return
        if self._judged.get(head.keyspace.series) == head.checksum:
            return
        series, added = head.keyspace.series, (writer.added_bytes, writer.added_pieces)
        try:
            base = await self._blocking(lambda: next(archive.bases(archive.series(series)), head))
            if (
                head.number - base.number >= increments_max
                or head.time_ms - base.time_ms >= self._shared.refresh_ms
                or added[0] > max(base.size, REBASE_BYTES_MIN)
                or added[1] > REBASE_PIECES
            ):
                attempt = self._rng.randbytes(8).hex()
                if merged := await self._blocking(partial(retention.rebase, archive, series, attempt)):
                    logger.info("%s: merged a base at cut %d: keys=%d", name, merged.number, merged.records)
                    self._swept[series] = min(self._swept.get(series, 0), merged.number)
                    self._resting.pop(series, None)
                writer.added_bytes = max(0, writer.added_bytes - added[0])
                writer.added_pieces = max(0, writer.added_pieces - added[1])
            else:
                self._judged[series] = head.checksum
        except (BackupDamaged, KeyMismatch, ScratchFailed) as error:
            logger.error("%s: the stored chain cannot be merged, so the next cut is a base: %s", name, error)
            await writer.check(on_read)
            writer.wanted = head.number + 1

    async def prune(self, heads: Sequence[Cut]) -> None:
        """`heads` are those of all open series."""
        numbers = {head.keyspace.series: head.number for head in heads}
        self._judged = {series: checksum for series, checksum in self._judged.items() if series in numbers}
        self._resting = {
            series: rest for series, rest in self._resting.items() if numbers.get(series, 0) == rest.open_at
        }
        newest = await self._blocking(self._claim.require)  # a later follower may retain more
        await self.prune_to(newest.retain_ms)

    def cutoff_ms(self, retain_ms: int) -> int:
        now_ms = self._shared.now_ms()  # first, so that `label` notices any jump that this time includes
        self._shared.label()
        return retention.cutoff(now_ms, retain_ms, self._shared.pause)

    async def prune_to(self, retain_ms: int) -> None:
        if self._retentions is None:
            self._retentions = await self._blocking(partial(retention.retentions, self._archive, self._cluster_id))
        cutoff_ms = self.cutoff_ms(retain_ms)
        others = {cluster: self.cutoff_ms(own_ms) for cluster, own_ms in self._retentions.items()}
        prune = partial(retention.prune, self._archive, cutoff_ms, others, swept=self._swept, resting=self._resting)
        pruned = await self._blocking(prune)
        if pruned.files:
            logger.info("pruned: cuts=%d files=%d", pruned.cuts, pruned.files)
        if pruned.problems:
            raise BackupDamaged(pruned.problems[0])

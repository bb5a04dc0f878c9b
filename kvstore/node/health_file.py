"""Keeps `DiskHealth` in the data directory, so that findings and the time of the last scrub outlast a restart.

Invariant: no guarantee depends on the file. Without it, the node scrubs at once and finds any damage again.
"""

import logging
from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec

from kvstore.base.damage import NO_SHARD, DiskHealth, Finding, Repair, ScrubProgress
from kvstore.base.errors import DamagedRecord
from kvstore.storage import records
from kvstore.storage.file_check import Rewrite
from kvstore.storage.held_path import require_in_place
from kvstore.storage.small_files import read_file
from kvstore.system.private_files import create_private

logger = logging.getLogger(__name__)

_KEY = b"health"


class _Stored(msgspec.Struct):
    findings: list[Finding]
    scrub: ScrubProgress


def load_health(path: Path | None, wall_ms: Callable[[], int]) -> DiskHealth:
    """A simulated node has no `path`."""
    health = DiskHealth(wall_ms)
    if path is None:
        return health
    try:
        if (data := read_file(path)) and any(data):  # a power cut can leave it empty, or full of zeros
            stored = records.decode_struct(_KEY, data, _Stored)
            health.findings, health.scrub = stored.findings, stored.scrub
    except OSError as error:
        logger.warning("can't read the earlier findings in %s: %s", path, error)
    except DamagedRecord as error:
        logger.warning("%s is damaged, and its earlier findings are lost: %s", path, error)
        health.add(path.name, NO_SHARD, "the earlier findings are lost", Repair.REWRITTEN)
        _save(path, health)
    health.on_change = lambda: _save(path, health)
    return health


def add_rewrites(health: DiskHealth, rewrites: Iterable[Rewrite]) -> None:
    """A file that lost records counts as repaired only once the scrub has found their shards (damage/repair)."""
    for rewrite in rewrites:
        known = any(one.file == rewrite.file and one.shard == NO_SHARD for one in health.findings)
        if rewrite.lost_records is not None or not (known and health.unrepaired()):
            repair = Repair.REWRITTEN if rewrite.lost_records == 0 else Repair.CHECKING
            health.add(rewrite.file, NO_SHARD, rewrite.reason, repair)


def _save(path: Path, health: DiskHealth) -> None:
    """Not synced, because it runs on the event loop."""
    new = path.with_suffix(".new")
    try:
        require_in_place(path.parent)
        with create_private(new) as file:
            file.write(records.encode_struct(_KEY, _Stored(health.findings, health.scrub)))
        new.replace(path)
    except OSError as error:
        logger.warning("can't write %s: %s", path, error)

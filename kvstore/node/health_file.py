"""Keeps `DiskHealth` in the data directory, so that findings and the time of the last scrub outlast a restart.

Invariant: no guarantee depends on the file. Without it, the node scrubs at once and finds any damage again.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path

import msgspec

from kvstore.base.damage import DiskHealth, Finding, ScrubProgress
from kvstore.base.errors import DamagedRecord
from kvstore.storage import records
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
        stored = records.decode_struct(_KEY, path.read_bytes(), _Stored)
        health.findings, health.scrub = stored.findings, stored.scrub
    except FileNotFoundError:
        pass
    except (OSError, DamagedRecord) as error:
        logger.warning("ignoring %s: %s", path, error)
    health.on_change = lambda: _save(path, health)
    return health


def _save(path: Path, health: DiskHealth) -> None:
    """Not synced, because it runs on the event loop."""
    new = path.with_suffix(".new")
    try:
        with create_private(new) as file:
            file.write(records.encode_struct(_KEY, _Stored(health.findings, health.scrub)))
        new.replace(path)
    except OSError as error:
        logger.warning("can't write %s: %s", path, error)

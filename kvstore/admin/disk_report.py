"""Reports this node's `DiskHealth`: the `disk` section of its status.

Invariant: only `describe` includes a finding's `detail`, which may quote a key. api/rest/admin withholds it from
           callers who may not read keys.
Called by: admin/status (describe).
"""

from __future__ import annotations

from typing import Any

import msgspec

from kvstore.replica.environment import Environment

OVERDUE_SECONDS_MIN = 3_600  # a short interval does not make a pass fast


def overdue_seconds(interval_seconds: float, bytes_per_second: int, file_bytes: int) -> float:
    """The age at which the last full pass is overdue; 0 if the periodic scrub is off.

    A pass may read the files twice, for pages and for records. The limit allows for one interrupted pass.
    """
    if not interval_seconds:
        return 0
    return max(OVERDUE_SECONDS_MIN, round(2 * (interval_seconds + 2 * file_bytes / bytes_per_second)))


class DiskReport:
    def __init__(self, environment: Environment, started_ms: int) -> None:
        """`started_ms`: on the boot clock."""
        self._environment = environment
        self._started_ms = started_ms

    def describe(self) -> dict[str, Any]:
        health = self._environment.disk_health
        return {
            "findings": msgspec.to_builtins(health.findings),
            "scrub": {
                "finished_ms": health.scrub.finished_ms,
                "protected": health.scrub.protected,
                "passes": health.scrub_passes,
                "interval_seconds": self._environment.config.scrub_seconds,
                "age_seconds": self._scrub_age_seconds(),
                "age_limit_seconds": self._scrub_age_limit_seconds(),
            },
        }

    def _scrub_age_seconds(self) -> float:
        """Since the end of the last full pass, or since the node started if there was none."""
        clock, finished_ms = self._environment.clock, self._environment.disk_health.scrub.finished_ms
        return max(0, clock.wall_ms() - finished_ms if finished_ms else clock.boot_ms() - self._started_ms) / 1_000

    def _scrub_age_limit_seconds(self) -> float:
        environment, config = self._environment, self._environment.config
        file_bytes = sum(store.sizes()["file_bytes"] for store in (environment.log_store, environment.state_store))
        return overdue_seconds(config.scrub_seconds, config.scrub_bytes_per_second, file_bytes)

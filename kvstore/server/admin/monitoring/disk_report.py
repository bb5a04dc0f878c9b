"""Reports this node's `DiskHealth`: in its status, its stats and its metrics.

Invariant: only `describe` includes a finding's `detail`, which may quote a key. api/rest/admin withholds it from
           callers who may not read keys.
Called by: admin/monitoring/status (describe), admin/monitoring/observation (summary).
"""

import contextlib
from collections import Counter
from itertools import product
from pathlib import Path

from kvstore.base import documents
from kvstore.base.damage import JOURNAL_FILE, LOG_FILE, STATE_FILE, Finding, Repair
from kvstore.base.damage_text import is_current, place_text, repair_text
from kvstore.server.replica.environment import Environment
from kvstore.storage import lost_copies
from kvstore.system.presence import is_absent

OVERDUE_SECONDS_MIN = 3_600  # a short interval does not make a pass fast


def overdue_seconds(interval_seconds: float, bytes_per_second: int, file_bytes: int) -> float:
    """The age at which the last full pass is overdue; 0 if the periodic scrub is off.

    A pass may read the files twice, for pages and for records. The limit allows for one interrupted pass.
    """
    if not interval_seconds:
        return 0
    return max(OVERDUE_SECONDS_MIN, round(2 * (interval_seconds + 2 * file_bytes / bytes_per_second)))


def _damage(finding: Finding) -> documents.Damage:
    return {
        "file": finding.file,
        "shard": finding.shard,
        "found_ms": finding.found_ms,
        "repair": finding.repair.value,
        "repaired_ms": finding.repaired_ms,
    }


class DiskReport:
    def __init__(self, environment: Environment, started_ms: int) -> None:
        """`started_ms`: on the boot clock."""
        self._environment = environment
        self._started_ms = started_ms
        self._diverged: list[Path] = []  # files are set aside only during a start
        with contextlib.suppress(OSError):
            self._diverged = lost_copies.copies(environment.config.data, lost_copies.DIVERGED)
        metrics = environment.metrics
        metrics.add_gauge("kvstore_diverged_directories", lambda: {"": len(self._kept())})
        metrics.add_gauge("kvstore_disk_findings", self._counts)
        metrics.add_gauge("kvstore_scrub_age_seconds", lambda: {"": self._scrub_age_seconds()})
        metrics.add_gauge("kvstore_scrub_age_limit_seconds", lambda: {"": self._scrub_age_limit_seconds()})
        metrics.add_gauge("kvstore_scrub_bytes", lambda: {"": environment.disk_health.scrubbed_bytes})
        metrics.add_gauge("kvstore_scrub_passes", lambda: {"": environment.disk_health.scrub_passes})
        metrics.add_gauge("kvstore_storage_protected", lambda: {"": environment.disk_health.scrub.protected})

    def describe(self) -> documents.Disk:
        """The `disk` section of the status."""
        findings = self._environment.disk_health.findings
        return {
            "findings": [{**_damage(one), "detail": one.detail} for one in findings],
            "scrub": self._scrub(),
            "diverged": self._kept(),
        }

    def _kept(self) -> list[str]:
        with contextlib.suppress(OSError):
            self._diverged = [path for path in self._diverged if not is_absent(path)]
        return [path.name for path in self._diverged]

    def summary(self) -> documents.DiskSummary:
        """Like `describe`, with `current_findings`."""
        return {"findings": self.current_findings(), "scrub": self._scrub()}

    def current_findings(self) -> list[documents.DamageSummary]:
        """Those that are unrepaired or recently repaired, each with a `text` instead of its detail."""
        return [
            {**_damage(one), "text": f"{place_text(one.file, one.shard)}: {repair_text(one.repair)}"}
            for one in self._current()
        ]

    def _current(self) -> list[Finding]:
        now_ms = self._environment.clock.wall_ms()
        return [one for one in self._environment.disk_health.findings if is_current(one.repaired_ms, now_ms)]

    def _counts(self) -> dict[str, float]:
        zeros = {f"{file},{repair}": 0 for file, repair in product((STATE_FILE, LOG_FILE, JOURNAL_FILE), Repair)}
        return {**zeros, **Counter(f"{one.file or 'unknown'},{one.repair}" for one in self._current())}

    def _scrub(self) -> documents.Scrub:
        health = self._environment.disk_health
        return {
            "finished_ms": health.scrub.finished_ms,
            "protected": health.scrub.protected,
            "passes": health.scrub_passes,
            "interval_seconds": self._environment.config.scrub_seconds,
            "age_seconds": self._scrub_age_seconds(),
            "age_limit_seconds": self._scrub_age_limit_seconds(),
        }

    def _scrub_age_seconds(self) -> float:
        """Since the end of the last full pass, or since the node started if there was none."""
        clock, finished_ms = self._environment.clock, self._environment.disk_health.scrub.finished_ms
        return max(0, clock.wall_ms() - finished_ms if finished_ms else clock.boot_ms() - self._started_ms) / 1_000

    def _scrub_age_limit_seconds(self) -> float:
        environment, config = self._environment, self._environment.config
        file_bytes = sum(store.sizes()["file_bytes"] for store in (environment.log_store, environment.state_store))
        return overdue_seconds(config.scrub_seconds, config.scrub_bytes_per_second, file_bytes)

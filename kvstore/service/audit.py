"""The audit log: one JSON line per administrative action, range delete or denial.

Invariant: each kind of event has its own rate limit, so a flood of denials cannot hide an administrative action.
Invariant: callers pass no token or value, and no key but a range's bounds. Fields
           are cut short and escaped to ASCII.
"""

from __future__ import annotations

import json
import logging
import os
from collections import Counter
from pathlib import Path
from typing import BinaryIO, Literal

from kvstore.base.clock import Clock
from kvstore.base.errors import StartRefused
from kvstore.base.metrics import Metrics
from kvstore.base.rate_limit import Throttle

logger = logging.getLogger("kvstore.audit")

Event = Literal["admin", "maintenance", "backup", "restore", "delete_range", "compact", "unauthenticated", "forbidden"]
EVENTS_PER_SECOND = 20
EVENTS_BURST = 1_000
FIELD_CHARS_MAX = 200


class AuditLog:
    def __init__(self, path: Path | None, node: str, clock: Clock, metrics: Metrics) -> None:
        """Without a `path`, lines go to the node's log. Raises StartRefused."""
        self.path = path
        self._node = node
        self._clock = clock
        self._metrics = metrics
        self._throttle = Throttle(per_second=EVENTS_PER_SECOND, burst=EVENTS_BURST)
        self._dropped: Counter[Event] = Counter()
        if path is not None:
            try:
                _open(path).close()
            except OSError as error:
                raise StartRefused(f"--audit-log {path}: {error.strerror}") from None

    def record(self, event: Event, **fields: str | int) -> None:
        if not self._throttle.allows(event, self._clock.boot_ms()):
            self._dropped[event] += 1
            self._metrics.audit_dropped += 1
        else:
            self.write(event, **fields)

    def write(self, event: Event, **fields: str | int) -> None:
        """For a caller that has a rate limit of its own."""
        entry = {"time_ms": self._clock.wall_ms(), "node": self._node, "event": event}
        entry.update({name: one[:FIELD_CHARS_MAX] if isinstance(one, str) else one for name, one in fields.items()})
        if event in self._dropped:
            entry["dropped_before"] = self._dropped.pop(event)
        line = json.dumps(entry)
        if self.path is None:
            logger.info("%s", line)
            return
        try:
            with _open(self.path) as file:  # for each line, so rotation needs no signal
                file.write(line.encode() + b"\n")
        except OSError as error:
            logger.error("cannot write to %s (%s): %s", self.path, error.strerror, line)


def _open(path: Path) -> BinaryIO:
    return open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NONBLOCK, 0o600), "ab")

"""The audit log: one JSON line per administrative action, range delete or denial.

Invariant: each kind of event has its own rate limit, so a flood of denials cannot hide an administrative action.
Invariant: callers pass no token or value, and no key but a range's bounds or a grant's prefix. Fields
           are cut short and escaped to ASCII.
Invariant: no request waits for the file. A line that the file does not take goes to the node's log, and is counted.
Invariant: lines are numbered from the node's start, so a loss anywhere further on leaves a gap.
"""

import asyncio
import errno
import json
import logging
import os
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Literal

from kvstore.base.clock import Clock
from kvstore.base.errors import StartRefused
from kvstore.base.rate_limit import Throttle
from kvstore.server.metrics import Metrics
from kvstore.system.queued_output import QueuedOutput, write_all

logger = logging.getLogger("kvstore.audit")

Event = Literal["admin", "maintenance", "backup", "restore", "delete_range", "compact", "unauthenticated", "forbidden"]
type Field = str | int | list[str]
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
        self._sequence = 0
        self._file: QueuedOutput | None = None
        if path is not None:
            try:
                os.close(_open(path))
            except OSError as error:
                hint = "; the systemd unit can write to /var/log/kvstore/" if error.errno == errno.EROFS else ""
                raise StartRefused(f"--audit-log {path}: {error.strerror}{hint}") from None
            self._file = QueuedOutput(partial(_append, path), self._divert)
            self._file.notice = None  # every line is an event

    async def close(self) -> None:
        if self._file is not None:
            await asyncio.to_thread(self._file.close)

    def record(self, event: Event, **fields: Field) -> None:
        if not self._throttle.allows(event, self._clock.boot_ms()):
            self._dropped[event] += 1
            self._metrics.audit_dropped += 1
        else:
            self.write(event, **fields)

    def write(self, event: Event, **fields: Field) -> None:
        """For a caller that has a rate limit of its own."""
        self._sequence += 1
        entry = {"time_ms": self._clock.wall_ms(), "node": self._node, "sequence": self._sequence, "event": event}
        entry.update({name: _cut(one) for name, one in fields.items()})
        if event in self._dropped:
            entry["dropped_before"] = self._dropped.pop(event)
        line = json.dumps(entry)
        if self._file is None:
            logger.info("%s", line)
        else:
            self._file.put(f"{line}\n".encode())

    def _divert(self, lines: bytes) -> None:
        assert self._file is not None
        why = self._file.error.strerror if self._file.error else "it is stalled"
        for line in lines.decode().splitlines():
            self._metrics.audit_diverted += 1
            logger.error("cannot write to %s (%s): %s", self.path, why, line)


def _cut(field: Field) -> Field:
    if isinstance(field, list):
        return [one[:FIELD_CHARS_MAX] for one in field]
    return field[:FIELD_CHARS_MAX] if isinstance(field, str) else field


def _append(path: Path, lines: bytes) -> None:
    descriptor = _open(path)  # each time, so rotation needs no signal
    try:
        write_all(descriptor, lines)
    finally:
        os.close(descriptor)


def _open(path: Path) -> int:
    """Fails for a FIFO that has no reader."""
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NONBLOCK, 0o600)

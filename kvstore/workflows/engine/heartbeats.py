"""The heartbeats of one attempt, and its view of cancellation.

Invariant: only the run's owner can write details. A background write also requires the owner key's version, so that it
           cannot follow the journal entry that deletes them.
Invariant: in a run that has streams, details take their place among the emitted values instead: see emissions.py.
"""

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from kvstore.client import Compare, KVError, Put
from kvstore.recipes.tasks import spawn
from kvstore.runs.records import Heartbeat, encode, try_decode
from kvstore.workflows.context import AttemptState
from kvstore.workflows.engine.journal import Journal, Lost, is_outage, log

DETAILS_BYTES_MAX = 16 * 1024
WRITE_SECONDS = 1.0  # between two writes of one attempt
CHECKS_PER_TIMEOUT = 8


class AttemptProgress(AttemptState):
    """`beat`, `earlier_details` and `is_cancelled` work on any thread. `stopping` must too."""

    def __init__(
        self, journal: Journal, position: str, call: str, stopping: Callable[[], bool], outcome: asyncio.Future[Any]
    ) -> None:
        self.saw_cancellation = False  # if so, the step's outcome may be partial
        self.silent = False  # the heartbeat timeout has expired
        self.journal = journal
        self._position = position
        self._call = call
        self._stopping = stopping
        self._outcome = outcome
        self._loop = asyncio.get_running_loop()
        self._process = os.getpid()
        self._earlier = journal.heartbeats.get(journal.keys.heartbeat(position)) if journal.heartbeats else None
        self._latest: bytes | None = None
        self._stored: bytes | None = None
        self._beaten = self._writing = self._queued = self._ended = False
        self._timeout: asyncio.Timeout | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._writer: asyncio.Task[None] | None = None

    def beat(self, details: Any) -> None:
        self._beaten = True
        if details is None or self._ended or self._process != os.getpid():
            return
        data = self.journal.payloads.encode(details, "the heartbeat's details", DETAILS_BYTES_MAX)
        if (emissions := self.journal.emissions).used:
            emissions.offer_heartbeat(self._position, Heartbeat(self._call, data), self._is_awaited)
            self._queued = True
        self._latest = data
        if not self._writing:
            self._writing = True
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._start_writer)

    def earlier(self) -> Heartbeat | None:
        stored = try_decode(Heartbeat, self._earlier) if self._earlier else None
        return stored if stored and stored.call == self._call else None

    def earlier_details(self) -> Any:
        return self.journal.payloads.decode(stored.details) if (stored := self.earlier()) else None

    def _is_awaited(self) -> bool:
        return not (self._ended or self._outcome.done())

    def is_cancelled(self) -> bool:
        if not self._is_awaited() or self._stopping() or (self._timeout is not None and self._timeout.expired()):
            self.saw_cancellation = True
        elif self._process == os.getpid():  # a forked child holds no lease
            try:
                self.journal.check_lease()
            except Lost:
                self.saw_cancellation = True
        return self.saw_cancellation

    def begin(self, timeout: asyncio.Timeout, silence: float | None) -> None:
        """Expire the attempt's `timeout` after `silence` seconds without a heartbeat."""
        self._timeout = timeout
        if silence is not None:
            self._timer = self._loop.call_later(silence / CHECKS_PER_TIMEOUT, self._check, timeout, silence, 1)

    def end(self) -> None:
        self._ended = True
        for pending in (self._timer, self._writer):
            if pending is not None:
                pending.cancel()

    async def save(self) -> None:
        """Store the latest details, which the next attempt reads."""
        if (details := self._latest) is None or details == self._stored:
            return
        journal, keys = self.journal, self.journal.keys
        if self._queued:
            self._stored = details
            journal.publications.wake()
            return
        key = keys.heartbeat(self._position)
        data = journal.heartbeats[key] = encode(Heartbeat(self._call, details))
        fence = [Compare(keys.owner, "value", "==", journal.owner)]
        if not self._ended:  # the last write must not fail just because a parallel step has ended
            fence += [Compare(keys.owner, "version", "==", journal.version)]
        try:
            if (await journal.kv.txn(fence, [Put(0, key, data)])).failed is None:
                self._stored = details
        except KVError as error:
            report = log.info if is_outage(error) else log.warning
            report("cannot store a heartbeat of run %r: %s", journal.run.id, error)

    def _check(self, timeout: asyncio.Timeout, silence: float, missed: int) -> None:
        """Counts checks instead of time, so that a pause of the whole process is not charged to the step."""
        if self._beaten:
            self._beaten, missed = False, 0
        if missed < CHECKS_PER_TIMEOUT:
            self._timer = self._loop.call_later(silence / CHECKS_PER_TIMEOUT, self._check, timeout, silence, missed + 1)
        elif not timeout.expired():
            self.silent = True
            timeout.reschedule(self._loop.time())

    def _start_writer(self) -> None:
        if not self._ended:
            self._writer = spawn(self._write())

    async def _write(self) -> None:
        while True:
            await self.save()
            await asyncio.sleep(WRITE_SECONDS)
            self._writing = False  # before the comparison, so that no beat goes unnoticed
            if self._latest == self._stored or self._writing:
                return
            self._writing = True

"""Keeps a local copy of a key or prefix, with a watch.

Invariant: the callback never sees part of a listing, or part of one revision's changes.
"""

import asyncio
import math
from collections.abc import Callable

from kvstore.client import Client, Compacted, Event, InvalidResumeToken, Watch

RELIST_SECONDS = 0.05
BACKLOG_EVENTS = 1_000  # a longer backlog is reported in steps

Records = dict[bytes, Event]


async def follow(
    kv: Client,
    until: Callable[[Records], bool],
    *,
    key: bytes | None = None,
    prefix: bytes | None = None,
    timeout: float | None = math.inf,
) -> Records:
    """Call `until` with the current records and after changes, and return them once it returns true.

    `timeout` limits opening the first watch; None is the client's timeout. Raises only errors that are permanent after
    that.
    """
    while True:
        try:
            async with kv.watch(key, prefix=prefix, initial=True, progress=True, timeout=timeout) as events:
                timeout = math.inf
                return await _apply(events, until)
        except Compacted, InvalidResumeToken:
            await asyncio.sleep(RELIST_SECONDS)


async def _apply(events: Watch, until: Callable[[Records], bool]) -> Records:
    records: Records = {}
    listed = False
    unreported = revision = 0
    while True:
        event = await events.next(0 if listed and unreported else None)
        if event is None or (listed and unreported >= BACKLOG_EVENTS and event.mod_revision != revision):
            if until(records):
                return records
            unreported = 0
        if event is None or (listed and event.type == "progress"):
            continue
        if event.type == "progress":
            listed = True
        elif event.type == "put":
            records[event.key] = event
        else:
            records.pop(event.key, None)
        unreported += 1
        revision = event.mod_revision

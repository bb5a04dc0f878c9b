"""Keeps a local copy of a key or prefix, with a watch.

Invariant: the callback never sees part of a listing, or part of one revision's changes after that.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol

from kvstore.client import Client, Compacted, Event, InvalidResumeToken, Watch
from kvstore.recipes.bridge import has_one_revision, has_reached

RELIST_SECONDS = 0.05
BACKLOG_EVENTS = 1_000  # a longer backlog is reported in steps

Records = dict[bytes, Event]


class Copy(Protocol):
    """Takes a watch's puts and deletes, as `Records` does."""

    def __setitem__(self, key: bytes, event: Event, /) -> None: ...

    def pop(self, key: bytes, default: None, /) -> object: ...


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
    return await keep(kv, Records, until, key=key, prefix=prefix, timeout=timeout)


async def keep[R: Copy](
    kv: Client,
    new: Callable[[], R],
    until: Callable[[R], bool],
    *,
    key: bytes | None = None,
    prefix: bytes | None = None,
    timeout: float | None,
    whole_commits: bool = False,
) -> R:
    """As `follow`, with any kind of copy. Each listing begins with a `new` one.

    The pages of a listing are read at different revisions, so it may hold part of a commit. With `whole_commits`, such
    a listing is complete only once all its keys have caught up with a later moment, which can take a second.
    """

    async def present(limit: float | None) -> str:
        async with kv.watch(key, prefix=prefix, timeout=limit) as probe:
            return probe.token

    while True:
        try:
            async with kv.watch(key, prefix=prefix, initial=True, progress=True, timeout=timeout) as events:
                limit, timeout = timeout, math.inf
                await _list(events, records := new(), partial(present, limit) if whole_commits else None)
                return await _apply(events, records, until)
        except Compacted, InvalidResumeToken:
            await asyncio.sleep(RELIST_SECONDS)


async def _list(events: Watch, records: Copy, present: Callable[[], Awaitable[str]] | None) -> None:
    """`present` returns the token of a watch that begins now."""
    goal = ""
    while True:
        if (event := await events.next()) is None or _take(records, event):
            continue
        if present is None or has_one_revision(event) or has_reached(event, goal := goal or await present()):
            return


async def _apply[R: Copy](events: Watch, records: R, until: Callable[[R], bool]) -> R:
    unreported, revision = 1, 0  # the listing
    while True:
        event = await events.next(0 if unreported else None)
        if event is None or (unreported >= BACKLOG_EVENTS and event.mod_revision != revision):
            if until(records):
                return records
            unreported = 0
        if event is not None and _take(records, event):
            unreported += 1
            revision = event.mod_revision


def _take(records: Copy, event: Event) -> bool:
    """Returns False for a progress event."""
    if event.type == "put":
        records[event.key] = event
    elif event.type == "delete":
        records.pop(event.key, None)
    return event.type != "progress"

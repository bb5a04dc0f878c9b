"""Reads the workflow runs of many keyspaces for `kvctl doctor`, over one client.

Invariant: each keyspace is in `found`, in `unread`, or was seen to have no runs and no schedules.
"""

import asyncio
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from kvstore.base.errors import KVError
from kvstore.runs.backlog import Backlog, survey
from kvstore.runs.keys import PARTITIONS, ROOT
from kvstore.runs.store import Store

KEYSPACES_AT_ONCE = 8  # a survey has about 100 reads in flight
KEYSPACE_TIMEOUTS = 2  # the time for one keyspace, in multiples of the command's timeout
TOTAL_TIMEOUTS = 12  # and for all of them


class Backlogs(NamedTuple):
    found: dict[str, Backlog]
    unread: dict[str, str]  # the reason, by keyspace


async def read(stores: dict[str, Store], *, leaderless: Collection[str], seconds: float) -> Backlogs:
    """The keyspaces with a leaderless shard wait apart from the others, and share the time of one keyspace."""
    found: dict[str, Backlog] = {}
    unread = dict.fromkeys(stores, "time ran out")

    async def take_turns(names: Iterator[str]) -> None:
        for name in names:
            try:
                async with asyncio.timeout(KEYSPACE_TIMEOUTS * seconds):
                    if await _has_runs(stores[name]):
                        found[name] = await survey(stores[name], seconds=seconds)
            except (KVError, TimeoutError) as error:
                unread[name] = str(error) or "timed out"
            else:
                del unread[name]

    async def read_within(names: Sequence[str], timeouts: int) -> None:
        waiting = iter(names)
        with suppress(TimeoutError):
            async with asyncio.timeout(timeouts * seconds):
                await asyncio.gather(*(take_turns(waiting) for _ in range(KEYSPACES_AT_ONCE)))

    await asyncio.gather(
        read_within([name for name in stores if name not in leaderless], TOTAL_TIMEOUTS),
        read_within([name for name in stores if name in leaderless], KEYSPACE_TIMEOUTS),
    )
    return Backlogs({name: found[name] for name in stores if name in found}, unread)


async def _has_runs(store: Store) -> bool:
    """Runs and schedules are in the partitions. The keys beyond them only show that a worker has been there."""
    start: bytes | None = b"%s%02d/" % (ROOT, 0)
    while start is not None:
        page = await store.scan_page(
            start=start, end=b"%s%02d/" % (ROOT, PARTITIONS), limit=1, reverse=False, keys_only=True
        )
        if page.items:
            return True
        start = page.cursor
    return False

"""Finds runs that make no progress, with bounded reads, for `kvctl doctor`."""

from __future__ import annotations

import asyncio
import math
from typing import NamedTuple

from kvstore.runs import queries
from kvstore.runs.keys import PARTITIONS, ROOT, prefix_end
from kvstore.runs.records import Run, try_decode
from kvstore.runs.store import Store
from kvstore.runs.views import RunPage

QUEUES_MAX = 100  # per index: one for each name and version that has keys in it
PAUSED_MAX = 100
_INDEXES = (b"due", b"first", b"future")


class Backlog(NamedTuple):
    paused: RunPage  # it has a cursor if older ones were not read
    oldest: list[Run]  # the first due run of each queue
    served: frozenset[str]  # the workflows of the registered workers
    all_queues: bool  # False if an index has more than QUEUES_MAX


async def survey(store: Store, *, seconds: float = math.inf) -> Backlog:
    """Paused runs have no index, so the search for them goes back from the newest run for about `seconds`."""
    indexes = [b"%s%02d/%s/" % (ROOT, partition, name) for partition in range(PARTITIONS) for name in _INDEXES]
    paused, workers, queues = await asyncio.gather(
        _paused(store, seconds),
        queries.workers(store),
        asyncio.gather(*(_first_due(store, prefix) for prefix in indexes)),
    )
    served = frozenset(name for info in workers.values() for name in info.workflows)
    return Backlog(paused, [run for runs, _ in queues for run in runs], served, all(whole for _, whole in queues))


async def _paused(store: Store, seconds: float) -> RunPage:
    loop = asyncio.get_running_loop()
    deadline, cursor = loop.time() + seconds, None
    while True:
        page = await queries.list_runs(store, status="paused", limit=PAUSED_MAX, cursor=cursor)
        if page.runs or (cursor := page.cursor) is None or loop.time() >= deadline:
            return page


async def _first_due(store: Store, prefix: bytes) -> tuple[list[Run], bool]:
    """The first run of each queue, and whether those are all queues."""
    runs = []
    start: bytes | None = prefix
    end = prefix_end(prefix)
    for _ in range(QUEUES_MAX):
        if start is None or start >= end:
            break
        page = await store.scan_page(start=start, end=end, limit=1, reverse=False)
        start = page.cursor
        for item in page.items:
            if run := try_decode(Run, item.value):
                runs.append(run)
                start = max(prefix_end(item.key.rsplit(b"/", 2)[0] + b"/"), item.key + b"\0")
    return runs, start is None or start >= end

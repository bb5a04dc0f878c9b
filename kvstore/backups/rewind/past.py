"""The two sources of a rewind: the shards' history, and an archive.

Invariant: a source that does not know the time raises. It never passes for an empty range, which would be rewound by
           deleting every key.
"""

import contextlib
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Literal

from kvstore.backups.archive import merge
from kvstore.backups.archive.catalog import Archive, Chain, NoArchive, NotRestorable
from kvstore.backups.archive.cuts import LAG_MARGIN_MS
from kvstore.backups.archive.view import ArchiveView
from kvstore.backups.backup.store import Store
from kvstore.backups.restore.archive_source import parallel_for
from kvstore.backups.restore.cuts import warn_of_newer_data
from kvstore.backups.rewind.plan import BLOCK_BYTES, BLOCK_ROWS, State
from kvstore.base.errors import KVError, Overloaded
from kvstore.base.times import format_ms, to_ms
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed
from kvstore.remote.overload import patiently
from kvstore.remote.reporting import warn
from kvstore.system.threads import in_daemon_thread

if TYPE_CHECKING:
    from kvstore.client import Client, PastItem

RUN_OUT_SECONDS = 0.001  # the TTL that `scan_at` gives a key that would have expired
PIN_SECONDS = 5.0


@dataclass(frozen=True, slots=True)
class Past:
    source: Literal["history", "archive"]
    moment_ms: int  # selects the same contents if it is given as the time again
    states: AsyncIterator[State]  # in key order
    keyspace_number: int | None = None  # in the archive


@contextlib.asynccontextmanager
async def keeping_history(client: Client, start: bytes, end: bytes) -> AsyncIterator[None]:
    """Failing to pin is only a warning: reads of history that has expired raise, so the preview is still right."""
    async with contextlib.AsyncExitStack() as stack:
        try:
            await stack.enter_async_context(client.keep_history(start=start, end=end, timeout=PIN_SECONDS))
        except KVError as error:
            warn(f"the history may expire during the preview: {error.message}")
        yield


def from_history(client: Client, start: bytes, end: bytes, time: datetime, *, consistent: bool) -> Past:
    items, last = client.scan_at(time, start=start, end=end, consistent=consistent), b""

    async def read() -> PastItem | None:
        nonlocal items
        try:
            return await anext(items, None)
        except Overloaded:
            items = client.scan_at(time, start=last or start, end=end, consistent=consistent)
            raise

    async def states() -> AsyncIterator[State]:
        nonlocal last
        while (item := await patiently(read)) is not None:
            if item.key != last:
                last, expires = item.key, 0.0
                if item.ttl is not None and not item.lease:
                    expires = client.real_time() + (item.ttl if item.ttl > RUN_OUT_SECONDS else -1)
                yield State(item.key, item.value, expires, item.lease)

    return Past("history", to_ms(time), states())


async def from_archive(url: str, store: Store, keyspace: str, start: bytes, end: bytes, time: datetime) -> Past:
    archive = ArchiveView(store, parallel_for(url))
    chain = await in_daemon_thread(lambda: _resolve(url, archive, keyspace, to_ms(time)))
    if chain[-1].keyspace.restoring:
        message = f"at that time, a restore into keyspace {keyspace} had not finished"
        raise CommandFailed("NOT_RESTORABLE", message, hint="choose a time before or after it")
    await in_daemon_thread(lambda: warn_of_newer_data(archive, [chain[-1]], to_ms(time)))

    async def states() -> AsyncIterator[State]:
        blocks = _blocks(archive, chain, start, end)
        while (block := await in_daemon_thread(lambda: next(blocks, None))) is not None:
            for state in block:
                yield state

    return Past("archive", chain[-1].time_ms, states(), chain[-1].keyspace.number)


def _resolve(url: str, archive: ArchiveView, keyspace: str, time_ms: int) -> Chain:
    try:
        chain = archive.resolve(keyspace, time_ms)
        # A restore accepts a longer wait for the next cut. A rewind would delete all that was written meanwhile.
        end_ms = archive.archived_until(chain[-1])
        if time_ms > end_ms + archive.cluster_at().interval_ms + LAG_MARGIN_MS:
            raise _not_restorable(f"keyspace {keyspace!r} was archived only until {format_ms(end_ms)}", [end_ms])
        return chain
    except NoArchive:
        raise CommandFailed("NOT_FOUND", f"there is no archive at {url}", exit_code=failure.NOT_FOUND) from None
    except NotRestorable as error:
        if damage := archive.damage_at(time_ms):  # the damaged keyspace may be this one
            raise CommandFailed("DAMAGED", damage[0], hint="run kvctl archive verify") from None
        raise _not_restorable(str(error), archive.nearest_ms(time_ms, keyspace)) from None


def _not_restorable(message: str, nearest_ms: list[int]) -> CommandFailed:
    nearest = [format_ms(one) for one in nearest_ms]
    hint = f"the nearest --to is {' or '.join(nearest)}" if nearest else "kvctl archive list shows what it holds"
    return CommandFailed("NOT_RESTORABLE", message, hint=hint, fields={"nearest": nearest})


def _blocks(archive: Archive, chain: Chain, start: bytes, end: bytes) -> Iterator[list[State]]:
    block: list[State] = []
    size, cut_ms = 0, chain[-1].time_ms
    for key, record, ttl_ms, lease in merge.records(archive, chain, start, end):
        block.append(State(key, record.value, (cut_ms + ttl_ms) / 1_000 if ttl_ms and not lease else 0, lease))
        size += len(key) + len(record.value)
        if len(block) >= BLOCK_ROWS or size >= BLOCK_BYTES:
            yield block
            block, size = [], 0
    yield block

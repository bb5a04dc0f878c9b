"""Lists and describes runs, with bounded work per call. Foreign and damaged keys are skipped."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from functools import partial
from typing import Any

from msgspec.structs import asdict

from kvstore.base.errors import Invalid, Unavailable
from kvstore.base.limits import MIB
from kvstore.base.time_corrections import Corrections
from kvstore.base.url_base64 import from_url_base64, to_url_base64
from kvstore.operations import Item
from kvstore.runs import envelope
from kvstore.runs import keys as layout
from kvstore.runs.gates import Gate
from kvstore.runs.generations import leftover_test
from kvstore.runs.keys import RunKeys, prefix_end
from kvstore.runs.limits import LIST_RUNS_MAX
from kvstore.runs.outcomes import Ending
from kvstore.runs.records import (
    STATUSES,
    Entry,
    Failure,
    Message,
    Published,
    Record,
    Run,
    StreamHead,
    WorkerInfo,
    try_decode,
    with_error,
)
from kvstore.runs.rules import GUARD, INPUT, RELEASE
from kvstore.runs.store import Store, existing, find, find_readable, require, same, scan
from kvstore.runs.tags import checked_tags
from kvstore.runs.transitions import index_keys
from kvstore.runs.views import RunDetail, RunInfo, RunPage, SignalInfo, TimelineEntry, info_of, seconds, value_of

DESCRIBE_BYTES_MAX = 4 * MIB  # each of the journal, the inbox and the published values
DESCRIBE_ATTEMPTS_MAX = 10
SLOT_HOLDERS_MAX = 10
LIST_ROUNDS_MAX = 4
ROUND_KEYS = 64  # per partition


async def describe(
    store: Store,
    run_id: str,
    *,
    decode: Callable[[bytes | None], Any] = value_of,
    show: Callable[[Failure], Failure] = lambda failure: failure,
    ending: Ending | None = None,
    created_at: int | None = None,
) -> RunDetail:
    """Raises RunNotFound. The timeline of an unfinished run may be newer than its status.

    With the `ending` that a wait has returned, it shows that status and result, even if the run is gone by now.
    With `created_at`, it raises RunReplaced rather than show another run.
    """
    run = ending[0] if ending else same((await require(store, run_id)).run, created_at)
    for _ in range(DESCRIBE_ATTEMPTS_MAX):
        detail = await _describe(store, run, decode, show)
        now = await find(store, run_id)
        if now is not None and not now.run.deleting and now.run.created_at == run.created_at:
            return detail
        if ending:
            result = decode(envelope.join(ending[1], run.result_notes)) if run.status == "completed" else None
            info = info_of(with_error(run, show), store.time_corrections)
            return RunDetail(**asdict(info), result=result, truncated=True)
        run = same(existing(run_id, now).run, created_at)  # the parts that were read may belong to two runs
    raise Unavailable(f"run {run_id!r} was replaced during each of {DESCRIBE_ATTEMPTS_MAX} attempts to read it")


async def _describe(
    store: Store, run: Run, decode: Callable[[bytes | None], Any], show: Callable[[Failure], Failure]
) -> RunDetail:
    keys = RunKeys(run.id)
    leftover = await _leftovers(store, keys) if run.generation else None
    (
        arguments,
        result,
        (journal, whole_journal),
        (inbox, whole_inbox),
        (published, all_published),
        (streams, all_streams),
    ) = await asyncio.gather(
        store.get_record(keys.input),
        store.get_record(keys.result),
        _read(store, keys.journal, Entry, leftover),
        _read(store, keys.inbox, Message, leftover),
        _read(store, keys.publications, Published, leftover),
        _read(store, keys.streams, StreamHead, leftover),
    )
    run, journal = with_error(run, show), {key: with_error(entry, show) for key, entry in journal.items()}
    consumed = {entry.ref for entry in journal.values() if entry.kind == "signal"}
    corrections = store.time_corrections
    return RunDetail(
        **asdict(info_of(run, corrections)),
        input=decode(envelope.from_input(arguments.value)) if arguments else None,
        result=decode(envelope.join(result.value, run.result_notes)) if result and run.status == "completed" else None,
        published={
            name: decode(published[key].value)
            for key in sorted(published)
            if (name := layout.unescape(key.removeprefix(keys.publications)))
        },
        streams={
            name: streams[key].length
            for key in sorted(streams)
            if (name := layout.unescape(key.removeprefix(keys.streams)))
        },
        slot_holders=await _slot_holders(store, run),
        cancel_requested=any(message.kind == "cancel" for message in inbox.values()),
        timeline=_timeline(journal.values(), decode, corrections),
        signals=[
            SignalInfo(
                id=one.id,
                name=one.name,
                sent_at=corrections.real(one.sent_at) / 1000,
                value=decode(one.value),
                consumed=one.id in consumed,
                rejected=show(one.error).message if one.error else None,
            )
            for one in inbox.values()
            if one.kind == "signal"
        ],
        truncated=not (whole_journal and whole_inbox and all_published and all_streams),
    )


async def _leftovers(store: Store, keys: RunKeys) -> Callable[[bytes], bool] | None:
    marker, seen = await asyncio.gather(store.get_record(keys.leftovers), store.get_record(keys.seen))
    return leftover_test(keys, seen.value if seen else None) if marker else None


async def _read[R: Record](
    store: Store, prefix: bytes, kind: type[R], leftover: Callable[[bytes], bool] | None
) -> tuple[dict[bytes, R], bool]:
    """The records by key in order of creation, and whether these are all."""
    if leftover and leftover(prefix):
        return {}, True
    items: list[Item] = []
    size = 0
    async for item in scan(store, prefix):
        if (size := size + len(item.key) + len(item.value)) > DESCRIBE_BYTES_MAX:
            break
        if not (leftover and leftover(item.key)):
            items.append(item)
    decoded = [(item, record) for item in items if (record := try_decode(kind, item.value))]
    decoded.sort(key=lambda one: (one[0].create_revision, one[1].sent_at if isinstance(one[1], Message) else 0))
    records = {item.key: record for item, record in decoded}
    return records, size <= DESCRIBE_BYTES_MAX and len(records) == len(items)


async def _slot_holders(store: Store, run: Run) -> list[str]:
    if run.ticket is None or run.ticket.state != "waiting" or not run.waiting_for.startswith("concurrency"):
        return []
    slots = Gate(run.name, run.ticket.gate).slots
    page = await store.scan_page(start=slots, end=prefix_end(slots), limit=SLOT_HOLDERS_MAX, reverse=False)
    return [run_id for item in page.items if (run_id := layout.unescape(item.key.removeprefix(slots)))]


def _timeline(
    journal: Iterable[Entry], decode: Callable[[bytes | None], Any], corrections: Corrections
) -> list[TimelineEntry]:
    return [
        TimelineEntry(
            position=entry.position,
            kind=entry.kind,
            name=entry.name,
            status=entry.status,
            started_at=corrections.real(entry.start_stamp) / 1000,
            finished_at=seconds(entry.finished_at, corrections),
            due_at=seconds(entry.due_at, corrections),
            attempts=entry.attempts,
            result=decode(entry.value) if entry.status == "completed" else None,
            error=entry.error,
            child=entry.ref if entry.kind == "child" else None,
        )
        for entry in sorted(journal, key=lambda entry: entry.start_stamp)
        if entry.kind not in ("unwind", GUARD, RELEASE) and entry.position != INPUT
    ]


async def list_runs(
    store: Store,
    *,
    status: str | None = None,
    name: str | None = None,
    tags: Mapping[str, str] | None = None,
    limit: int = 100,
    cursor: str | None = None,
) -> RunPage:
    """One page, newest first. It examines about 4,000 runs at most, so a filter can leave it short or empty."""
    if status is not None and status not in STATUSES:
        raise Invalid(f"the status must be one of {', '.join(STATUSES)}, not {status!r:.60}")
    if name is not None:
        layout.escape_name(name)
    if not isinstance(limit, int) or not 0 < limit <= LIST_RUNS_MAX:
        raise Invalid(f"a page must have 1 to {LIST_RUNS_MAX} runs")
    tags = checked_tags(tags)
    before = parse_cursor(cursor) if cursor else b""
    runs: list[RunInfo] = []
    for _ in range(LIST_ROUNDS_MAX):
        items, before = await _candidates(store, tags, before)
        items = [item for item in items if name is None or item.value == name.encode()]
        while items:
            count = 256 if status else min(256, limit - len(runs))
            batch, items = items[:count], items[count:]
            for item, run in zip(batch, await asyncio.gather(*(_indexed(store, one) for one in batch)), strict=True):
                if run and status in (None, run.status) and tags.items() <= run.tags.items():
                    runs.append(info_of(run, store.time_corrections))
                if len(runs) == limit:
                    more = before or items or item is not batch[-1]
                    return RunPage(runs, cursor_of(_place(item)) if more else None)
        if not before:
            return RunPage(runs, None)
    return RunPage(runs, cursor_of(before))


async def pages(
    store: Store, *, status: str | None = None, name: str | None = None, tags: Mapping[str, str] | None = None
) -> AsyncIterator[RunPage]:
    """All pages of `list_runs`."""
    page = None
    while page is None or page.cursor is not None:
        cursor = page.cursor if page else None
        yield (page := await list_runs(store, status=status, name=name, tags=tags, limit=LIST_RUNS_MAX, cursor=cursor))


async def _candidates(store: Store, tags: dict[str, str], before: bytes) -> tuple[list[Item], bytes]:
    """As `_newest`. It follows the index of the rarest tag, and drops what the other indexes rule out."""
    if not tags:
        return await _newest(store, layout.started_prefix, before)
    indexes = [partial(layout.tag_prefix, name=name, value=value) for name, value in tags.items()]
    read = await asyncio.gather(*(_newest(store, index, before) for index in indexes))
    (items, floor), *others = sorted(read, key=lambda one: one[1])
    for other, covered in others:
        places = {_place(item) for item in other}
        items = [item for item in items if _place(item) < covered or _place(item) in places]
    return items, floor


async def _newest(store: Store, index: Callable[[int], bytes], before: bytes) -> tuple[list[Item], bytes]:
    """Merge one page of each partition's index. Return the items and the next `before`, which is empty at the end."""
    pages = await asyncio.gather(
        *(
            store.scan_page(start=one, end=one + before if before else prefix_end(one), limit=ROUND_KEYS, reverse=True)
            for one in map(index, range(layout.PARTITIONS))
        )
    )
    # Below the highest cursor, some partition has unread keys.
    skip = len(index(0))
    floor = max((page.cursor or b"")[skip:] for page in pages)
    items = [item for page in pages for item in page.items if item.key[skip:] >= floor and layout.parse_timed(item.key)]
    return sorted(items, key=_place, reverse=True), floor


def _place(item: Item) -> bytes:
    """TIME/ID, which is the same in every index."""
    return b"/".join(item.key.rsplit(b"/", 2)[1:])


async def _indexed(store: Store, item: Item) -> Run | None:
    stored = await find_readable(store, layout.last_id(item.key))
    if stored is None or stored.run.deleting or item.key not in index_keys(RunKeys(stored.run.id), stored.run):
        return None
    return stored.run


def cursor_of(before: bytes) -> str:
    return to_url_base64(b"1:" + before)


def parse_cursor(cursor: str) -> bytes:
    try:
        before = from_url_base64(cursor)[2:]
    except ValueError, TypeError:
        before = b""
    if not before or cursor_of(before) != cursor:
        raise Invalid("the cursor is malformed: pass the previous page's cursor unchanged")
    return before


async def workers(store: Store) -> dict[str, WorkerInfo]:
    """The workers whose leases are alive, by id."""
    return {
        worker: info
        async for item in scan(store, layout.WORKERS)
        if (worker := layout.unescape(item.key.removeprefix(layout.WORKERS)))
        and (info := try_decode(WorkerInfo, item.value))
    }

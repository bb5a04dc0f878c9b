"""The owner's part in `continue_as_new`: it ends one generation of a run, and clears the way for the next.

See kvstore.runs.generations for the stored state.
"""

import functools
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from kvstore.client import Compare, Delete, Item
from kvstore.runs import generations, store, transitions
from kvstore.runs.keys import prefix_end
from kvstore.runs.records import Entry
from kvstore.workflows import logs, origins
from kvstore.workflows.context import digest
from kvstore.workflows.definitions import Workflow
from kvstore.workflows.engine.journal import Journal, Lost
from kvstore.workflows.errors import PayloadError
from kvstore.workflows.values.payload import Payloads

BATCH_KEYS = 500
REJECTED_MAX = 100  # signals that the next generation inherits. More could use up its limit


def next_version(versions: Mapping[int, Workflow[..., Any]], current: int, arguments: bytes, payloads: Payloads) -> int:
    """The highest version that accepts the arguments. It never decreases, whichever worker has the run."""
    for version in sorted((one for one in versions if one > current), reverse=True):
        with suppress(PayloadError):
            versions[version].signature.decode_arguments(arguments, payloads)
            return version
    return current


async def continue_run(journal: Journal, arguments: bytes, to: Workflow[..., Any], unseen: Sequence[Entry]) -> None:
    """The signals of the `unseen` entries count as unread, and so pass to the next generation. Raises Lost."""
    run, keys, seen = journal.run, journal.keys, None
    entries = sorted(journal.entries.values(), key=lambda entry: entry.order)
    kept = {"", *(entry.ref for entry in unseen)}
    consumed = [entry.ref for entry in entries if entry.kind == "signal" and entry.ref not in kept]
    rejected = sorted((one for one in journal.unread_signals() if one.error), key=lambda one: one.sent_at)
    dropped = rejected[: max(len(rejected) - REJECTED_MAX, 0)]
    if read := [keys.signal(signal_id) for signal_id in (*(one.id for one in dropped), *consumed)]:
        seen = generations.Seen(await _get(journal, keys.seen) if run.signals_read else None).extended(read)
    nonce = digest(run, "continue")[:24]
    new = generations.next_generation(run, journal.now(), nonce=nonce, version=to.version, signals_read=len(read))
    new = origins.moved_to(new, to.origin)
    await journal.leave(generations.continue_run(run, new, journal.input, arguments, seen), "pending", nonce)
    logs.signals_unread(run, "continued as new", dropped)


async def clear_leftovers(journal: Journal, items: Sequence[Item] | None) -> Sequence[Item] | None:
    """Delete what the previous generation left, and return the other `items`. Raises Lost."""
    keys = journal.keys
    if items is not None and len(items) < BATCH_KEYS:
        kept = store.without_leftovers(keys, items)
        if gone := sorted({item.key for item in items} - {item.key for item in kept}):
            await _delete(journal, gone)
        return kept
    if await _get(journal, keys.leftovers) is not None:
        leftover = generations.leftover_test(keys, await _get(journal, keys.seen))
        cursor: bytes | None = keys.prefix
        while cursor is not None:
            scan = functools.partial(journal.kv.scan_page, start=cursor, end=prefix_end(keys.journal), limit=BATCH_KEYS)
            page = await journal.persist(scan)
            gone, cursor = [item.key for item in page.items if leftover(item.key)], page.cursor
            await _delete(journal, gone if cursor is not None else [*gone, keys.leftovers])
    return None


async def _get(journal: Journal, key: bytes) -> bytes | None:
    return await journal.persist(lambda: journal.kv.get(key))


async def _delete(journal: Journal, doomed: list[bytes]) -> None:
    """The second condition keeps a delayed copy of the request from deleting entries of the new generation."""
    conditions = [transitions.owned(journal.run), Compare(journal.keys.leftovers, "version", ">", 0)]
    done = await journal.persist(lambda: journal.kv.txn(conditions, [Delete(0, key) for key in doomed]))
    if done.failed == 0:
        raise Lost

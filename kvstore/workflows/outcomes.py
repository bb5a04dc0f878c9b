"""Waits for a run to stop, or to publish a value. The waits last through any outage.

The changes of one revision arrive in key order: published values first, then the record, then the result.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from kvstore.client import Client, Compacted, InvalidResumeToken
from kvstore.recipes.tasks import first
from kvstore.runs import store
from kvstore.runs.keys import RunKeys
from kvstore.runs.records import FINISHED, Failure, Published, Run, decode
from kvstore.runs.transitions import Stored
from kvstore.workflows.errors import NotPublished, RunPaused

Ending = tuple[Run, bytes]  # a finished or paused run, and its result if it has one

LOCAL_WAIT_SECONDS = 1.0  # an execution does not notice during a step that its run was deleted or taken over
_STOPPED = FINISHED | {"paused"}


async def wait(
    kv: Client,
    run_id: str,
    timeout: float | None,
    local: asyncio.Future[Ending | None] | None = None,
    *,
    new: bool = False,
) -> Ending:
    """Wait until the run is finished or paused. `new` skips a read that would come too early."""

    async def follow() -> Ending:
        if local is not None:
            await first(local, timeout=LOCAL_WAIT_SECONDS)
            if local.done() and (ending := local.result()):
                return ending
        return (None if new else await _read_ending(kv, run_id, math.inf)) or await _watch_ending(kv, run_id)

    return await _within(timeout, partial(_read_ending, kv, run_id, None), follow, f"run {run_id!r} did not finish")


async def wait_published(
    kv: Client, run_id: str, name: str, timeout: float | None, show: Callable[[Failure], Failure]
) -> bytes:
    """The latest payload. Waits for the first one."""

    async def follow() -> Published:
        return await _read_published(kv, run_id, name, math.inf) or await _watch_published(kv, run_id, name)

    read = partial(_read_published, kv, run_id, name, None)
    try:
        return (await _within(timeout, read, follow, f"run {run_id!r} did not publish {name!r}")).value
    except RunPaused as paused:
        raise RunPaused(run_id, paused.error and show(paused.error)) from None


async def _within[T](
    timeout: float | None, read: Callable[[], Awaitable[T | None]], follow: Callable[[], Awaitable[T]], problem: str
) -> T:
    if timeout == 0:
        if (found := await read()) is not None:
            return found
    else:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while True:
                    with suppress(Compacted, InvalidResumeToken):
                        return await follow()
    raise TimeoutError(f"{problem} within {timeout:g} s")


async def _read_ending(kv: Client, run_id: str, timeout: float | None) -> Ending | None:
    keys = RunKeys(run_id)
    page = await kv.scan_page(start=keys.record, end=keys.result + b"\0", timeout=timeout)
    values = {item.key: item.value for item in page.items}
    run = _run(run_id, values.get(keys.record))
    return (run, values.get(keys.result, b"")) if run.status in _STOPPED else None


async def _watch_ending(kv: Client, run_id: str) -> Ending:
    """The result comes from the watch too, because a short retention may delete it before another read."""
    keys, run = RunKeys(run_id), None
    async with kv.watch(start=keys.record, end=keys.result + b"\0", timeout=math.inf) as events:
        # It may have ended before the watch began. A get costs a node far less than the scan.
        ended = _run(run_id, await kv.get(keys.record, timeout=math.inf)).status in _STOPPED
        if ended and (ending := await _read_ending(kv, run_id, math.inf)):
            return ending
        while True:
            event = await anext(events)
            if event.key == keys.record and (run := _run(run_id, event.value)).status in _STOPPED - {"completed"}:
                return run, b""
            if event.key == keys.result and event.value and run:
                return run, event.value


async def _read_published(kv: Client, run_id: str, name: str, timeout: float | None) -> Published | None:
    """The record is read first, so a run that had finished by then has written all its values."""
    keys = RunKeys(run_id)
    key, run = keys.published(name), _run(run_id, await kv.get(keys.record, timeout=timeout))
    if (data := await kv.get(key, timeout=timeout)) is not None:
        return decode(Published, data)
    _require_active(run, name)
    return None


async def _watch_published(kv: Client, run_id: str, name: str) -> Published:
    keys = RunKeys(run_id)
    key = keys.published(name)
    async with kv.watch(start=key, end=keys.record + b"\0", timeout=math.inf) as events:
        if found := await _read_published(kv, run_id, name, math.inf):  # it may have come before the watch began
            return found
        while True:
            event = await anext(events)
            if event.key == key and event.value:
                return decode(Published, event.value)
            if event.key == keys.record:
                _require_active(_run(run_id, event.value), name)


def _run(run_id: str, record: bytes | None) -> Run:
    return store.existing(run_id, None if record is None else Stored.of(record)).run


def _require_active(run: Run, name: str) -> None:
    if run.status == "paused":
        raise RunPaused(run.id, run.error)
    if run.status in FINISHED:
        raise NotPublished(f"run {run.id!r} did not publish {name!r}, and its status is {run.status}")

"""Waits for a value that a run publishes."""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress

from kvstore.client import Client, Compacted, InvalidResumeToken
from kvstore.runs import store
from kvstore.runs.keys import RunKeys
from kvstore.runs.records import FINISHED, Published, Run, decode
from kvstore.workflows.errors import NotPublished, RunPaused


async def wait_published(kv: Client, run_id: str, name: str, timeout: float | None) -> bytes:
    """The latest payload. Waits for the first one, through any outage."""
    if timeout == 0:
        if (value := await _read(kv, run_id, name, None)) is not None:
            return value
    else:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while True:
                    with suppress(Compacted, InvalidResumeToken):
                        value = await _read(kv, run_id, name, math.inf)
                        return await _watch(kv, run_id, name) if value is None else value
    raise TimeoutError(f"run {run_id!r} did not publish {name!r} within {timeout:g} s")


async def _read(kv: Client, run_id: str, name: str, timeout: float | None) -> bytes | None:
    """The record is read first, so a run that had finished by then has written all its values."""
    keys = RunKeys(run_id)
    key, record = keys.published(name), await kv.get(keys.record, timeout=timeout)
    run = _existing(run_id, record)
    if (data := await kv.get(key, timeout=timeout)) is not None:
        return decode(Published, data).value
    _require_active(run, name)
    return None


async def _watch(kv: Client, run_id: str, name: str) -> bytes:
    keys = RunKeys(run_id)
    key = keys.published(name)
    async with kv.watch(start=key, end=keys.record + b"\0", timeout=math.inf) as events:
        if (value := await _read(kv, run_id, name, math.inf)) is not None:  # it may have come before the watch began
            return value
        while True:
            event = await anext(events)  # the changes of one revision arrive in key order, so the record is last
            if event.key == key and event.value:
                return decode(Published, event.value).value
            if event.key == keys.record:
                _require_active(_existing(run_id, event.value), name)


def _existing(run_id: str, record: bytes | None) -> Run:
    if record is None or (run := decode(Run, record)).deleting:
        raise store.not_found(run_id)
    return run


def _require_active(run: Run, name: str) -> None:
    if run.status == "paused":
        raise RunPaused(run.id, run.error)
    if run.status in FINISHED:
        raise NotPublished(f"run {run.id!r} did not publish {name!r}, and its status is {run.status}")

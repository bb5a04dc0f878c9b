"""Tells when a handler or a step has failed only because the store is full, and waits until it is not.

Claims pass a full quota or disk, but the work's own writes may not. Counting such attempts would turn a whole backlog
into dead letters and failed runs, which frees nothing. Repeating them would repeat their other effects. So the work
keeps its claim, and a transaction that writes nothing asks for it whether there is room.

The keyspace's rate limit is no failure of the work either. Nothing can ask about that, so the work only pauses.
Nor is the keyspace's suspension, whose end any read shows.
"""

import asyncio
from collections.abc import Callable

from kvstore.client import Client, DiskFull, KeyspaceSuspended, KVError, RateLimited, SessionExpired
from kvstore.recipes.bridge import probe_room
from kvstore.recipes.tasks import first, spawn

PROBE_SECONDS = 3.0  # between two probes, on average
THROTTLED_SECONDS = 10.0  # on average; the pause leaves the rate to the attempts that are further along
STOP_SECONDS = 0.25  # between two looks at whether the wait is still wanted


Refusal = DiskFull | RateLimited | KeyspaceSuspended


def any_refusal_in(error: BaseException | None) -> Refusal | None:
    """The store's refusal, if the error is one or a group of nothing else. Applications may raise these too."""
    if isinstance(error, BaseExceptionGroup):
        refusals = [any_refusal_in(one) for one in error.exceptions]
        return refusals[0] if all(refusals) else None
    return error if isinstance(error, Refusal) and error.keyspace is not None else None


def refusal_in(kv: Client, error: BaseException | None) -> Refusal | None:
    """Another keyspace's limit is an ordinary failure: one tenant must not stop a queue that serves many."""
    refusal = any_refusal_in(error)
    return refusal if refusal and (not refusal.reason or refusal.keyspace == kv.keyspace) else None


async def wait_for_room(kv: Client, refusal: Refusal, key: bytes, is_stopped: Callable[[], bool]) -> bool:
    """Return True once the refused write would pass, or False once `is_stopped()`.

    `key` is one that the caller may write, and that counts as new data. It stands for a write of another process.
    """
    probing = spawn(_probe(kv, refusal, key))
    try:
        while not (probing.done() or is_stopped()):
            await first(probing, timeout=STOP_SECONDS)
        return probing.done() and probing.result()
    finally:
        probing.cancel()


async def _probe(kv: Client, refusal: Refusal, key: bytes) -> bool:
    if isinstance(refusal, RateLimited):
        await asyncio.sleep(THROTTLED_SECONDS * kv.random.uniform(0.5, 1.5))
        return True
    while True:
        await asyncio.sleep(PROBE_SECONDS * kv.random.uniform(0.5, 1.5))
        try:
            await (probe_room(kv, refusal, key) if isinstance(refusal, DiskFull) else kv.get(key))
        except KVError as error:
            if not error.is_final or isinstance(error, KeyspaceSuspended | SessionExpired):
                continue
        return True  # a final error, such as a revoked grant, is the work's to meet

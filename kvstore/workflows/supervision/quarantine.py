"""Keeps a run that blocks this worker's event loop from the other workers.

The worker's client belongs to that loop, so each write uses a thread and a connection of its own.

Invariant: a write applies only to the claim that blocked the loop or to the next one, and never undoes a `retry`.
"""

import asyncio
import copy
import threading
from collections.abc import Callable

from kvstore.client import Client, KVError
from kvstore.runs import store, transitions
from kvstore.runs.records import Failure, Run
from kvstore.workflows import logs
from kvstore.workflows.worker_tasks import log, now_ms

DELAYS_MAX = 2  # in a row, before the run is paused
ATTEMPTS_MAX = 5  # other workers may be recovering the run


def pause(kv: Client, run: Run, failure: Failure, on_paused: Callable[[], object]) -> None:
    def stored() -> None:
        on_paused()
        logs.run_stopped(run, "paused", failure)

    _start(kv, run, lambda old, now: transitions.with_status(old, "paused", now, crashes=0, error=failure), stored)


def delay(kv: Client, run: Run, seconds: float) -> None:
    def change(old: Run, now: int) -> Run:
        return transitions.with_status(old, "pending", now, due_at=now + int(seconds * 1000), crashes=run.crashes + 1)

    _start(kv, run, change, lambda: log.warning("run %r is delayed for %g s", run.id, seconds))


def _start(kv: Client, run: Run, change: Callable[[Run, int], Run], on_stored: Callable[[], object]) -> None:
    async def write(second: Client) -> None:
        async with second:
            for _ in range(ATTEMPTS_MAX):
                found = await store.find(second, run.id)
                if found is None or not _is_same(found.run, run):
                    return
                new = change(found.run, now_ms(second))
                if (await second.txn([found.unchanged()], transitions.move(found.run, new))).failed is None:
                    on_stored()
                    return

    def work(second: Client) -> None:
        logs.TENANT.set(kv.keyspace)
        try:
            asyncio.run(write(second))
        except KVError as error:
            log.warning("cannot keep stuck run %r from other workers: %s", run.id, error)

    try:
        second = copy.deepcopy(kv)  # the same settings, and not open
    except TypeError as error:  # it has a custom connector
        log.warning("cannot keep stuck run %r from other workers: %s", run.id, error)
    else:
        threading.Thread(target=work, args=(second,), name="kvstore-quarantine", daemon=True).start()


def _is_same(stored: Run, run: Run) -> bool:
    active = stored.status in ("running", "pending", "waiting")
    return active and (stored.nonce, stored.retries) == (run.nonce, run.retries) and stored.claims <= run.claims + 1

"""Stores runs in a chosen state, without a worker."""

from msgspec.structs import replace

from kvstore.runs import transitions
from kvstore.runs.records import Failure
from kvstore.runs.store import require


async def store(kv, run_id, name, age, *, version=None, priority=0, paused=False):
    now = int((kv.time() - age) * 1000)
    new = replace(transitions.new_run(run_id, name, nonce="n", now=now, version=version), priority=priority)
    await kv.txn(*transitions.create(new, b"\x90"))
    if paused:
        run = (await require(kv, run_id)).run
        await kv.txn([], transitions.move(run, transitions.with_status(run, "paused", now, error=Failure("E", ""))))

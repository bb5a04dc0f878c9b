"""Executes runs on a simulated node without a worker, and injects a fault at a chosen write."""

import asyncio
import functools
import inspect
import itertools

from kvstore.client import Timeout, Unavailable
from kvstore.runs import control, store, transitions
from kvstore.runs.keys import RunKeys
from kvstore.workflows.engine.execution import Execution
from kvstore.workflows.values import payload
from tests.server.service.watch_world import run

FAULTS = ("crash before", "crash after", "response lost", "request lost", "fenced", "drain", "pause")


def driven(test):
    """Runs an async test with a Driver as its first argument."""

    @functools.wraps(test)
    def wrapper(**arguments):
        run(lambda world: test(Driver(world.kv), **arguments), nodes=1)

    wrapper.__signature__ = inspect.Signature(list(inspect.signature(test).parameters.values())[1:])
    return wrapper


class Driver:
    """Also serves as the executions' client, with a clock that can jump."""

    def __init__(self, kv):
        self.kv = kv
        self.skipped = 0
        self.fault = self.countdown = None
        self.writes = 0
        self._ids = itertools.count()

    def __getattr__(self, name):
        return getattr(self.kv, name)

    def time(self):
        return self.kv.time() + self.skipped

    def now(self):
        return int(self.time() * 1000)

    async def txn(self, *args, **options):
        return await self._write(lambda: self.kv.txn(*args, **options))

    async def transact(self, *args, **options):
        return await self._write(lambda: self.kv.transact(*args, **options))

    async def _write(self, send):
        self.writes += 1
        if self.writes != self.countdown:
            return await send()
        if self.fault == "pause":  # the lease expires while the response is unread
            response = await send()
            self.lost = True
            return response
        if self.fault == "fenced":
            await self.kv.txn(*transitions.release(self.claimed, self.now()))
        if self.fault == "drain":
            self.execution.drain()
        if self.fault in ("fenced", "drain"):
            return await send()
        if self.fault in ("crash after", "response lost"):
            await send()
        if self.fault.startswith("crash"):
            asyncio.current_task().cancel()
            await asyncio.Future()
        raise Timeout if self.fault == "response lost" else Unavailable

    def faults(self, kinds=FAULTS):
        """Iterates once for each kind of fault at each write that the loop's body makes."""
        for self.fault in kinds:
            for self.countdown in itertools.count(1):
                self.writes = 0
                yield
                if self.writes <= self.countdown:
                    break
        self.countdown = None

    async def start(self, workflow, *args):
        run_id = f"run-{next(self._ids)}"
        new = transitions.new_run(run_id, workflow.name, nonce=run_id, now=self.now())
        await control.start(self.kv, new, payload.encode(args))
        return run_id

    async def record(self, run_id):
        return (await store.require(self.kv, run_id)).run

    async def journal(self, run_id):
        keys = RunKeys(run_id)
        return store.Contents.of(keys, [item async for item in self.kv.scan(prefix=keys.journal)]).journal

    async def result(self, run_id):
        data = await self.kv.get(RunKeys(run_id).result)
        assert data is not None, await self.record(run_id)
        return payload.decode(data)

    async def signal(self, run_id, name, value=None):
        signal_id = str(next(self._ids))
        await control.signal(self.kv, run_id, name, payload.encode(value), signal_id=signal_id, now=self.now())

    async def cancel(self, run_id, *, force=False):
        await control.cancel(self.kv, run_id, now=self.now(), force=force)
        self.execution.notify()

    async def retry(self, run_id, *, force=False):
        await control.retry(self.kv, run_id, now=self.now(), force=force)

    async def execute(self, run_id, *workflows, timers=True, once=False):
        """Execute the run until it needs something from outside, and return its record."""
        versions = {one.version: one for one in workflows}
        for _ in range(50):
            stored = await store.require(self.kv, run_id)
            record = stored.run
            if record.status == "running":
                await self.kv.txn(*transitions.release(record, self.now()))
                continue
            if record.due_at is None or (record.status == "waiting" and not timers):
                return record
            self.skipped += max(record.due_at - self.now(), 0) / 1000
            self.claimed, plan = transitions.claim(stored, "worker", self.now(), max(versions))
            await self.kv.txn(*plan)
            self.lost = False
            self.execution = Execution(self, versions, self.claimed, lost=lambda: self.lost)
            await asyncio.wait([task := asyncio.create_task(self.execution.run())])
            if not task.cancelled():
                task.result()
            if once:
                return await self.record(run_id)
        raise AssertionError(f"the run makes no progress: {record}")

    async def complete(self, workflow, *args):
        run_id = await self.start(workflow, *args)
        await self.execute(run_id, workflow)
        return await self.result(run_id)

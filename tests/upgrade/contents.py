"""Some of everything that a release can store. `write` runs on that release's library, and `check` on this one.

Newer modules are imported late, so that this one loads on every release.
"""

import asyncio
import importlib
import sys

import kvstore
from kvstore.client import Client

LEASE = "lease-id"  # this key and the next hold numbers that `check` needs
REVISION = "first-revision"


def since(version, first):
    return [int(part) for part in version.split(".")[:2]] >= [int(part) for part in first.split(".")]


def program(name):
    return importlib.import_module(f"tests.upgrade.{name}")


def changes(generation):
    """Inserts, overwrites and deletes (None). Every 50th value needs overflow pages."""
    numbers = range(200 * generation, 200 * generation + 300)
    puts = {b"data/%04d" % number: b"%d" % generation * (20 if number % 50 else 9_000) for number in numbers}
    return puts | {b"data/%04d" % number: None for number in range(generation + 1, numbers.stop, 40)}


async def change(kv, generation):
    await kv.put_many({key: value for key, value in changes(generation).items() if value})
    for key, value in changes(generation).items():
        if value is None:
            await kv.delete(key)


def keys_after(generation):
    merged = {key: value for one in range(generation + 1) for key, value in changes(one).items()}
    return {key: value for key, value in merged.items() if value}


async def stored_keys(kv):
    return {item.key: item.value async for item in kv.scan(prefix="data/")}


async def write(kv, version):
    if since(version, "0.3"):
        from kvstore.recipes import Queue

        await kv.put(REVISION, str(await kv.put("k", "old")))
        await kv.put("k", "new")
        await kv.put(LEASE, str(lease := await kv.grant_lease(600)))
        await kv.put("leased", "1", lease=lease)
        await kv.put("timed", "1", ttl=600)
        jobs = Queue(kv, "jobs")
        await jobs.enqueue("done")
        await jobs.ack(await jobs.claim())
        await jobs.enqueue("retried")
        await jobs.nack(await jobs.claim(), delay=0)
        await jobs.enqueue("fresh")
        await jobs.enqueue("later", delay=3_600)
        for command in ("start", "work"):
            await program("workflow_program").perform(kv, command, ["a"])
    if since(version, "0.4"):
        await program("limited_workflow").start(kv)
    if since(version, "0.6"):
        from kvstore.workflows import Workflows

        for command in ("start", "work"):
            await program("workflow_program").perform(kv, command, ["a"], program("stream_program").WORKFLOWS)
        await Workflows(kv).schedule("greeting", program("scheduled_program").greet, "Ada", cron="* * * * * *")


async def check(kv, version):
    """Finds what `write` has stored, and continues the work that it has begun."""
    from kvstore.recipes import Queue
    from kvstore.workflows import Worker, Workflows

    runs, workflows = Workflows(kv), program("workflow_program")
    if since(version, "0.3"):
        assert await kv.get("k") == b"new"
        assert 0 < await kv.ttl("timed") <= 600
        assert (await kv.lease_info(int(await kv.get(LEASE)), keys=True)).keys == [b"leased"]
        jobs = Queue(kv, "jobs")
        claimed = [await jobs.claim(), await jobs.claim()]
        assert {one.value: one.attempt for one in claimed} == {b"retried": 2, b"fresh": 1}
        counts = await jobs.counts()
        assert (counts.ready, counts.delayed, counts.dead) == (0, 1, 0)
        await workflows.perform(kv, "signal", ["a"])
        expected = workflows.RESULTS if since(version, "0.4") else workflows.RESULTS_OF_0_3
        assert await workflows.perform(kv, "work", ["a"]) == {"a": expected}
    if since(version, "0.4"):
        async with Worker(kv, [program("limited_workflow").take_turn]):
            assert [await runs.result(name) for name in ("high", "middle", "low")] == [1, 2, 3]
    if since(version, "0.6"):
        await runs.signal("a-streaming", "go", "went")
        async with Worker(kv, [program("stream_program").streaming, program("scheduled_program").greet]):
            assert [value async for value in runs.stream("a-streaming", "out")] == ["a-streaming", "went"]
            assert await runs.result(await next_tick(runs)) == "Hello, Ada"


async def next_tick(runs):
    """The id of a run that the schedule starts from now on."""
    before = (await runs.describe_schedule("greeting")).last_run
    while (last := (await runs.describe_schedule("greeting")).last_run) == before:  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    return last


async def main(generation, endpoints):
    """Generation 0 also writes everything other than plain keys."""
    async with Client(endpoints, timeout=30) as kv:
        await change(kv, generation)
        if not generation:
            await write(kv, kvstore.__version__)


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), sys.argv[2:]))

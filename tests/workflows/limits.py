"""Workflows that wait at a limit, and a check that they leave no keys behind."""

import re

from kvstore.runs import keys
from kvstore.workflows import FailRun, step, wait_signal, workflow


async def leftovers(kv):
    pattern = re.compile(rb"workflows/\d\d/(limit|gate|first|future|run/.*/slot$)")
    return [item.key async for item in kv.scan(prefix=keys.ROOT, keys_only=True) if pattern.match(item.key)]


async def all_clean(cluster, kv):
    async def clean():
        return not await leftovers(kv)

    await cluster.until(clean)


async def queued(cluster, runs, *ids):
    async def parked():
        return all(["limit" in ((await runs.describe(one)).waiting_for or "") for one in ids])

    await cluster.until(parked)


def gated(log, **options):
    """A workflow that logs its start, and then waits for the signal `go`."""

    @step
    async def note(label):
        log.append(label)

    @workflow(name="gated", **options)
    async def gated(label, key=None):
        await note(label)
        if await wait_signal("go") == "fail":
            raise FailRun("as asked")

    return gated

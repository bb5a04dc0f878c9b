"""A workflow that emits only where the library can, as during the rollout of code that begins to use a stream."""

from kvstore import workflows
from kvstore.workflows import wait_signal, workflow


@workflow(name="streaming", retention=1)
async def streaming(key: str):
    if emit := getattr(workflows, "emit", None):
        await emit("out", key)
    return await wait_signal("go")


WORKFLOWS = [streaming]

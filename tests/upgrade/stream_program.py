"""A workflow that emits before and after its signal. Must run on every release since 0.6."""

from kvstore.workflows import emit, wait_signal, workflow


@workflow
async def streaming(key: str):
    await emit("out", key)
    await emit("out", signal := await wait_signal("go"))
    return signal


WORKFLOWS = [streaming]

"""A workflow that waits in its handler of a cancellation. It also runs on the libraries of earlier releases."""

from kvstore.workflows import Cancelled, compensate, step, wait_signal, workflow


@step
async def refund(): ...


@workflow
async def handled(key: str):
    compensate(refund)
    try:
        await wait_signal("go on")
    except Cancelled:
        await wait_signal("go")
        raise


WORKFLOWS = [handled]

"""A workflow with every kind of timeline entry, for the dashboard."""

import asyncio
from datetime import timedelta

from kvstore.workflows import compensate, current, sleep, step, wait_signal, workflow


@step
async def reserve(item: str) -> str:
    await asyncio.sleep(0.04)
    return item


@step
async def release(item: str) -> None:
    await asyncio.sleep(0.02)


@step(retries=2, backoff=0.02)
async def charge() -> int:
    if current().attempt < 2:
        raise ConnectionError("the payment gateway did not answer")
    return 2**63 - 1


@step(retries=0)
async def ship(item: str, approved: bool) -> str:
    await asyncio.sleep(0.03)
    if not approved:
        raise ValueError(f"no carrier accepts {item}")
    return f"shipped {item}"


@workflow
async def invoice(item: str) -> str:
    await sleep(0.02)
    return f"invoice for {item}"


@workflow
async def order(item: str) -> str:
    await asyncio.gather(reserve(item), charge())
    compensate(release, item)
    await invoice(item)
    await sleep(0.05)
    return await ship(item, await wait_signal("approval", timeout=timedelta(days=30)))

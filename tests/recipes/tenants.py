"""Support for the tests of workers and consumer loops that serve many keyspaces."""

import asyncio

import aiohttp

ROOT = "root-token-of-these-tests-0123456789"


async def rest(cluster, method, path, **body):
    options = {"json": body or None, "headers": {"Authorization": f"Bearer {ROOT}"}, "raise_for_status": True}
    async with aiohttp.request(method, cluster.endpoints[0] + path, **options) as response:
        return await response.json()


async def until(condition):
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)

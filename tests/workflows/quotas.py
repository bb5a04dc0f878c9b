"""Fills the quota of a simulated keyspace."""

import asyncio

import pytest

from kvstore.client import QuotaExceeded


async def set_quota(cluster, size):
    await cluster._cluster.configure_keyspace({"quota_bytes": size})
    for _ in range(8):  # usage is measured late, and the simulation would skip one long sleep
        await asyncio.sleep(1)


async def fill(cluster, kv):
    await kv.put("ballast", bytes(200_000))
    await set_quota(cluster, 1_000)
    with pytest.raises(QuotaExceeded):
        await kv.put("more", "", timeout=1)

"""Whether many leases survive the death of their shard's leader."""

from __future__ import annotations

import asyncio

from benchmarks.transactions.run import Run
from kvstore.client import Client, Lease, LeaseNotFound

WINDOW = 500  # concurrent grants or lookups


async def failover(run: Run) -> None:
    count, ttl = run.sizes.leases, run.sizes.lease_seconds
    async with run.keyspace() as kv:
        leases: list[Lease] = []
        while left := count - len(leases):
            leases += await asyncio.gather(*(kv.lease(ttl).open() for _ in range(min(left, WINDOW))))
        await asyncio.sleep(ttl / 3)  # until renewals have begun
        leader = await run.cluster.leader((await kv.routes())[0].id)
        await run.cluster.kill(leader)
        await asyncio.sleep(1.5 * ttl)
        lost, expired = sum(lease.lost for lease in leases), 0
        for at in range(0, count, WINDOW):
            expired += sum(await asyncio.gather(*(_expired(kv, lease) for lease in leases[at : at + WINDOW])))
        label = f"{count:,} leases, leader killed"
        run.report.add("kvstore", {f"{label}: reported lost": lost, f"{label}: expired": expired})
        await run.cluster.start(leader)
        for at in range(0, count, WINDOW):  # their expiry would disturb the next part
            await asyncio.gather(*(lease.revoke() for lease in leases[at : at + WINDOW]))
    await run.cluster.wait_ready()


async def _expired(kv: Client, lease: Lease) -> bool:
    try:
        await kv.lease_info(lease.id)
    except LeaseNotFound:
        return True
    return False

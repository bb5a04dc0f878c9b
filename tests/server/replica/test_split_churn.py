"""Random splits while nodes crash, are partitioned, lag, restart and receive snapshots.

Clients with sessions write their own keys and retry each mutation unchanged, across splits, until it is answered. A
lost or duplicated mutation shows in the key's `version`. Each run targets crashes at one step (`ambush`) of a split,
snapshot or replica deletion until one hits; other steps are hit by chance. Afterwards all nodes must have the same
shards, without gaps or overlaps, holding exactly the acknowledged writes.

Each seed is an independent, reproducible run.
"""

import asyncio

import pytest

from kvstore.server.multiraft import flush as flush_module
from tests.server.replica.splits import check_ranges
from tests.server.replica.storm import CLIENTS, STEPS_MAX, Storm
from tests.server.replica.world import World, simulated

STEPS = 22
AIMS = (
    "split in the log",
    "split applied",
    "split being flushed",
    "snapshot being installed",
    "snapshot before its log",
    "being destroyed",
)


@pytest.mark.parametrize(("seed", "aim"), list(enumerate((*AIMS, *AIMS))))
def test_storm(seed: int, aim: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flush_module, "LOG_KEEP_BYTES", 2_000)

    @simulated
    async def body() -> None:
        flush_ms = (100, 400, 2_000)[seed % 3]
        async with World(nodes=3, spare=seed % 2, seed=seed, flush_interval_ms=flush_ms) as world:
            await world.leader()
            storm = Storm(world, aim)
            clients = [asyncio.ensure_future(storm.client(number)) for number in range(CLIENTS)]
            await storm.cut()
            for number in range(STEPS_MAX):
                if number >= STEPS and storm.complete:
                    break
                await storm.step()
                check_ranges(world)
                await asyncio.sleep(world.rng.choice((0.0, 0.05, 0.5)) * world.rng.random())
            await storm.recover()
            storm.stopped = True
            async with asyncio.timeout(120):
                await asyncio.gather(*clients)
            await world.until(storm.settled, seconds=120)
            check_ranges(world)
            storm.check()
            assert storm.acknowledged
            assert storm.complete, (storm.splits, storm.ambush.struck)

    body()

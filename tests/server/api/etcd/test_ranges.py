"""Merging the parts of a range, against a shard that examines a few keys at a time."""

import asyncio
import random
from functools import partial

import pytest

from jepsen.sim.loop import simulated
from kvstore.base.limits import GIB
from kvstore.operations.etcd import Range, Ranged
from kvstore.operations.etcd_selection import select
from kvstore.server.api.etcd import errors, ranges
from kvstore.server.api.etcd.kv_requests import SORT_TARGETS
from kvstore.server.api.etcd.rpc import RpcError
from kvstore.server.resources.memory import BUDGET_BYTES_MIN
from tests.server.api.etcd.range_reads import Shard, call_in


@simulated
async def test_merged_parts_equal_one_selection_despite_concurrent_writes():
    rng = random.Random(2)
    for _ in range(200):
        shard = Shard(step=rng.choice((10, 33, 100)))
        shard.after_read = shard.delete_last
        read = Range(0, b"", b"", rng.choice((0, 1, 10, 20, 99, 100)), count_only=rng.random() < 0.1)
        if rng.random() < 0.5:
            read.sort, read.descending = rng.choice(SORT_TARGETS), rng.random() < 0.5
        read.filters = rng.choice((None, (4, 0, 0, 0), (8, 0, 0, 1)))
        items, more = select(read, shard.versions[0])
        assert await shard.whole(read) == Ranged(1, items, 100, more), read


@simulated
async def test_later_pages_of_one_revision_are_not_counted_again():
    shard = Shard()
    page = await shard.whole(Range(0, b"", b"", 10))
    shard.reads = 0
    for at in range(10, 100, 10):
        page = await shard.whole(Range(0, page.items[-1].key + b"\0", b"", 10, 1))
        assert page == Ranged(1, shard.versions[0][at : at + 10], 100 - at, at < 90)
    assert shard.reads == 2 * 9


@simulated
async def test_a_cached_count_applies_only_to_its_revision():
    shard = Shard()
    await shard.whole(Range(0, b"", b"", 10))
    shard.delete_last()
    assert [(await shard.whole(Range(0, b"009\0", b"", 10, revision))).count for revision in (0, 1, 2)] == [89, 90, 89]


@simulated
async def test_a_compaction_restarts_only_a_read_of_current_data():
    def compact():
        if shard.reads == 2:
            shard.delete_last()
            shard.compacted = 2

    shard = Shard()
    shard.after_read = compact
    assert await shard.whole(Range(0, b"", b"")) == Ranged(2, shard.versions[1], 99)
    with pytest.raises(RpcError, match="compacted"):
        await shard.whole(Range(0, b"", b"", revision=1))


@simulated
async def test_a_read_without_progress_times_out():
    with pytest.raises(RpcError, match="timed out"):
        await Shard(step=0).whole(Range(0, b"000", b""))


@simulated
async def test_a_short_read_passes_long_ones_that_hold_every_slot():
    shard, call, may_end = Shard(), call_in("etcd"), asyncio.Event()

    async def hold():
        async with shard.reader.budget(call, serializable=False):
            await may_end.wait()

    def read(start):
        listing = partial(shard.reader.read, call, Range(0, start, b""), serializable=False)
        return asyncio.ensure_future(shard.reader.within_budget(call, listing, serializable=False))

    holders = asyncio.gather(*[hold() for _ in range(ranges.RESPONSES_MAX)])
    await asyncio.sleep(0)
    long, short = [read(b"000") for _ in range(100)], read(b"085")
    await asyncio.sleep(5)
    assert (short.result().total, any(one.done() for one in long)) == (15, False)
    may_end.set()
    assert {one.total for one in await asyncio.gather(*long)} == {100}
    await holders


@simulated
async def test_large_responses_are_bounded_in_size_and_number():
    shard = Shard(budget=8 * GIB)  # has room for LARGE_RESPONSES_MAX

    async def build(size, seconds, keyspace="etcd"):
        async with shard.reader.budget(call_in(keyspace), serializable=False) as budget:
            await budget.resize(size)
            await asyncio.sleep(seconds)

    with pytest.raises(RpcError, match="read in pages"):
        await build(shard.memory.response_bytes_max + 1, 0)
    large, long = ranges.LARGE_BYTES + 1, 2.9 * ranges.WAIT_SECONDS_MAX
    holders = asyncio.gather(*[build(large, long) for _ in range(2)])
    assert (await shard.whole(Range(0, b"", b""))).count == 100
    await build(large, 0, "other")
    with pytest.raises(RpcError, match="too many requests"):
        await build(large, 0)
    others = ranges.LARGE_RESPONSES_MAX - 2
    holders = asyncio.gather(holders, *[build(large, long, f"other{number}") for number in range(others)])
    await asyncio.sleep(0)
    with pytest.raises(RpcError, match="too many requests"):
        await build(large, 0, "last")
    await build(large, 0)
    await holders


@simulated
async def test_the_largest_response_completes_alone_and_unread_ones_drop_large_ones_only():
    shard, call = Shard(budget=BUDGET_BYTES_MIN), call_in("etcd")
    pool = shard.memory.responses

    async def build(size):
        async with shard.reader.budget(call, serializable=False) as budget:
            for used in (*range(0, size, 500_000), size):
                await budget.resize(used)
            return pool.used

    assert await build(shard.memory.response_bytes_max) == shard.memory.response_bytes_max
    with pytest.raises(RpcError, match=r"exceeds 1\d MiB.*--memory"):
        await build(shard.memory.response_bytes_max + 1)
    with pool.take("etcd", pool.total // 2):
        with pytest.raises(RpcError, match="too many requests"):
            await build(1_000_000)
        assert await build(100_000) == pool.total // 2 + 100_000
    assert pool.used == 0


@simulated
async def test_a_listing_that_has_begun_waits_out_a_rate_limit():
    def refuse_every_other_part():
        if shard.reads % 2 == 0:
            raise errors.TOO_MANY_REQUESTS()

    shard = Shard()
    shard.after_read = refuse_every_other_part
    assert (await shard.whole(Range(0, b"", b""))).items == shard.versions[0]

"""Measure how long splits and merges block the event loop and pause writes.

    python -m benchmarks.reshape

The first part times the state machine alone, with 150,000 stored results in few or many sessions: the split, the first
write after it, preparing the child's first flush, and the merge. The second part alternates splits and merges on three
node processes under load. It reports the pause in acknowledged writes to the right half (target for a split: 20 ms),
and the same figure for equally long periods without a change.
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

import aiohttp
import msgspec
import uvloop

from kvstore.base.shards import Replica, ShardDescriptor, keyspace_range
from kvstore.client import Client
from kvstore.operations import Put, encode
from kvstore.state.command import CommitMerge, DecodedWrite, PrepareMerge, Split, Write
from kvstore.state.shard import ShardState
from kvstore.storage.protocol import Held, Record
from kvstore.testing.process_cluster import ProcessCluster
from raft.types import ConfState

STAMP = 1_700_000_000_000
ANSWERS = 150_000  # so many that nothing is evicted, which costs time of its own
PREFIX = b"\0\0\0\1"
SPLITS = 20
QUIET_SECONDS = 0.005  # about as long as a split takes to be answered


class Nowhere:
    """A store that keeps nothing: only the state machine is to be measured."""

    def get(self, key: bytes) -> Record | None:
        return None

    def get_many(self, keys: Sequence[bytes]) -> list[Record | None]:
        return [None] * len(keys)

    def put(self, key: bytes, record: Record) -> Held:
        return None

    def put_blind(self, key: bytes, value: bytes, revision: int) -> Held:
        return None

    def overwrite(self, key: bytes, value: bytes, revision: int) -> tuple[Record, Record | None, Held]:
        return Record(value, revision, revision, 1), None, None

    def delete(self, key: bytes) -> Held:
        return None

    def undo(self, key: bytes, held: Held) -> None: ...
    def scan(
        self, start: bytes, end: bytes, *, limit: int, bytes_max: int, reverse: bool = False
    ) -> tuple[list[tuple[bytes, Record]], bool]:
        return [], False

    def live_keys(self, start: bytes, end: bytes, *, limit: int) -> tuple[set[bytes], bytes | None]:
        return set(), None

    def page(
        self, start: bytes, end: bytes, *, limit: int, bytes_max: int, reverse: bool = False
    ) -> tuple[list[tuple[bytes, Record]], bytes | None]:
        return [], None


def write(session: int, seqs: range, *, version: int = 1) -> DecodedWrite:
    operations = [Put(seq, b"k%d" % (seq % 1_000), b"") for seq in seqs]
    raw = msgspec.Raw(encode(operations))
    return DecodedWrite(Write(version, b"session-%08d" % session, 0, STAMP, raw), list(operations))


def full_state(sessions: int) -> ShardState:
    start, end = keyspace_range(1)
    descriptor = ShardDescriptor(2, 1, start, end, 1, 1, (Replica("n1", 1),))
    state = ShardState.create(
        2, descriptor, ConfState((1,)), applied_index=1, applied_term=1, stamp=STAMP, store=Nowhere()
    )
    each = ANSWERS // sessions
    for session in range(sessions):
        for first in range(0, each, 1_000):
            state.apply_entry(
                state.applied_index + 1, 1, STAMP, [write(session, range(first, min(first + 1_000, each)))]
            )
    state.change()
    return state


def timed(work: object) -> float:
    """ms."""
    assert callable(work)
    began = time.perf_counter()
    work()
    return (time.perf_counter() - began) * 1_000


def measure_state(sessions: int) -> None:
    state = full_state(sessions)
    children: list[ShardState] = []

    def split() -> None:
        child = state.apply_split(state.applied_index + 1, 1, STAMP, Split(1, 1, PREFIX + b"k5", 40, 0))
        assert isinstance(child, ShardState)
        children.append(child)

    divided = timed(split)
    (child,) = children
    left = timed(
        lambda: state.apply_entry(state.applied_index + 1, 1, STAMP, [write(0, range(300_000, 300_010), version=2)])
    )
    right = timed(lambda: child.apply_entry(2, 2, STAMP, [write(1, range(300_000, 300_010), version=2)]))
    frozen = timed(child.change)
    merged = timed(lambda: _merge(state, child))
    print(
        f"{sessions:7,} sessions: split {divided:6.2f} ms, first write left {left:6.2f}, right {right:6.2f}, "
        f"freeze {frozen:6.2f}, merge {merged:6.2f}"
    )


def _merge(target: ShardState, source: ShardState) -> None:
    one, other = target.descriptor, source.descriptor
    index, term = source.applied_index + 1, source.applied_term
    prepare = PrepareMerge(other.version, other.conf, one.id, one.start, one.version, one.conf)
    assert source.apply_prepare_merge(index, term, STAMP, prepare) is None
    commit = CommitMerge(one.version, one.conf, other, index, term)
    assert target.apply_commit_merge(target.applied_index + 1, target.applied_term, STAMP, commit, source) is None


async def measure_cluster(cluster: ProcessCluster, writers: int) -> None:
    async with cluster.client() as client, aiohttp.ClientSession() as http:
        acknowledged: list[tuple[float, bytes]] = []
        stopping = asyncio.Event()
        tasks = [asyncio.create_task(_write(client, number, acknowledged, stopping)) for number in range(writers)]
        await asyncio.sleep(1)
        quiet: list[float] = []
        around_split: list[float] = []
        around_merge: list[float] = []
        for number in range(SPLITS):
            at = b"%02x" % (250 - 10 * number)
            await asyncio.sleep(0.4)
            now = time.perf_counter()
            quiet.append(_longest_gap(acknowledged, now - 0.2, now - 0.2 + QUIET_SECONDS, at))
            shard = next(one.id for one in await client.routes() if one.start <= at and (not one.end or at < one.end))
            url = f"http://{cluster['n1'].address}/v1/shards/{shard}"
            for step, body, gaps in (("split", {"at": at.decode()}, around_split), ("merge", {}, around_merge)):
                began = time.perf_counter()
                async with http.post(f"{url}/{step}", json=body) as response:
                    assert response.status == 200, await response.text()
                answered = time.perf_counter()
                await asyncio.sleep(0.3)
                gaps.append(_longest_gap(acknowledged, began, answered, at))
        stopping.set()
        await asyncio.gather(*tasks)
    for name, gaps in (("quiet", quiet), ("a split", around_split), ("a merge", around_merge)):
        gaps.sort()
        print(
            f"{writers} writers, {name}: no write to the right half for {gaps[len(gaps) // 2]:.1f} ms (median), "
            f"{gaps[-1]:.1f} (longest of {SPLITS})"
        )


async def _write(client: Client, number: int, acknowledged: list[tuple[float, bytes]], stop: asyncio.Event) -> None:
    """Half of the writes go to the last keys, where the splits are."""
    count = 0
    while not stop.is_set():
        count += 1
        key = b"%02x-%d-%d" % (255 if count % 2 else count % 256, number, count)
        await client.put(key, b"v" * 200)
        acknowledged.append((time.perf_counter(), key))


def _longest_gap(acknowledged: list[tuple[float, bytes]], start: float, end: float, at: bytes) -> float:
    """ms, between two acknowledgements of writes to `at` and behind it; of those times that touch start..end."""
    moments = [moment for moment, key in acknowledged if key >= at]
    return 1_000 * max(after - before for before, after in pairwise(moments) if after >= start and before <= end)


async def measure_clusters() -> None:
    with tempfile.TemporaryDirectory(prefix="kvstore-reshape-") as folder:
        async with ProcessCluster(Path(folder)) as cluster:
            await cluster.keep_leaders()
            for writers in (4, 32):
                await measure_cluster(cluster, writers)


def main() -> None:
    for sessions in (1, 100, 10_000, 40_000):
        measure_state(sessions)
    uvloop.run(measure_clusters())


if __name__ == "__main__":
    main()

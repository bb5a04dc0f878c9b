"""The wait-time breakdown of slow requests (replica/slow_requests.py).

Checks the arithmetic on entries with known times, then the log output of real clusters with stalled disks.
"""

import logging
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import pytest

from kvstore.base.errors import KVError
from kvstore.operations import Get, Mutation, Put
from kvstore.server.metrics import Metrics
from kvstore.server.replica.proposals import Proposals, ProposedEntry
from kvstore.server.replica.read_queue import Round
from kvstore.server.replica.requests import ReadRequest, WriteRequest
from kvstore.server.replica.slow_requests import LINES_MAX, SlowLog
from kvstore.server.state.command import DecodedWrite, Write
from kvstore.testing import LocalCluster


class ClockAt:
    def __init__(self, ms: int) -> None:
        self.ms = ms

    def wall_ms(self) -> int:
        return self.ms

    boot_ms = wall_ms


def write_request(*keys: bytes) -> WriteRequest:
    operations: list[Mutation] = [Put(seq, key, b"v") for seq, key in enumerate(keys, 1)]
    write = Write(version=1, session=b"", low=0, issued_at=0, operations=msgspec.Raw(b"\x90"))
    return WriteRequest(
        frame_id=1,
        reply=lambda answer: None,
        deadline_ms=0,
        write=DecodedWrite(write, operations),
        operations=len(operations),
        bytes=100,
    )


def entry(*, staged: int, proposed: int, durable: int, index: int = 7) -> ProposedEntry:
    requests = [write_request(b"a"), write_request(b"b", b"c")]
    return ProposedEntry(index, 1, 0, requests, 0.0, staged, proposed, durable)


def reported(caplog: pytest.LogCaptureFixture) -> list[dict[str, Any]]:
    return [vars(record) for record in caplog.records if record.name == "kvstore.server.replica.slow_requests"]


@pytest.mark.parametrize(
    ("durable", "committed", "parts"),
    [
        pytest.param(1_400, 1_500, (100, 300, 100, 500), id="disk, then the others"),
        pytest.param(1_500, 1_500, (100, 400, 0, 500), id="the disk was the last"),
        pytest.param(1_900, 1_500, (100, 0, 400, 500), id="the others had it first"),
        pytest.param(0, 1_500, (100, 0, 400, 500), id="not on this disk yet"),
        pytest.param(0, 0, (100, 0, 0, 900), id="committed in the turn that proposed it"),
    ],
)
def test_the_parts_of_a_write_add_up(
    caplog: pytest.LogCaptureFixture, durable: int, committed: int, parts: tuple[int, ...]
) -> None:
    metrics = Metrics(node="n1", process=False)
    slow = SlowLog(1_000, ClockAt(2_000), metrics)
    slow.iteration_ms = committed
    slow.on_write(2, entry(staged=1_000, proposed=1_100, durable=durable))
    (line,) = reported(caplog)
    assert tuple(line[f"{part}_ms"] for part in ("queue", "fsync", "consensus", "apply")) == parts
    assert sum(parts) == line["total_ms"] == 1_000
    assert (line["shard"], line["index"], line["frames"], line["operations"], line["key"]) == (2, 7, 2, 3, "a")
    assert metrics.slow_requests == 2


def test_a_quick_one_is_not_reported_and_zero_turns_it_off(caplog: pytest.LogCaptureFixture) -> None:
    metrics = Metrics(node="n1", process=False)
    SlowLog(1_000, ClockAt(1_999), metrics).on_write(2, entry(staged=1_000, proposed=1_100, durable=0))
    SlowLog(0, ClockAt(10**9), metrics).on_write(2, entry(staged=1_000, proposed=1_100, durable=0))
    assert not reported(caplog)
    assert metrics.slow_requests == 0


def test_the_parts_of_a_read_add_up(caplog: pytest.LogCaptureFixture) -> None:
    request = ReadRequest(
        frame_id=1,
        reply=lambda answer: None,
        deadline_ms=0,
        version=1,
        max_staleness_ms=-1,
        operations=[Get(1, b"\xff" * 100)],
    )
    slow = SlowLog(100, ClockAt(2_000), Metrics(node="n1", process=False))
    slow.on_reads(2, Round(b"c", 1, 1_300, [request], since_ms=1_000, index=9, confirmed_ms=1_900))
    (line,) = reported(caplog)
    assert (line["queue_ms"], line["consensus_ms"], line["apply_ms"], line["total_ms"]) == (300, 600, 100, 1_000)
    assert len(line["key"]) == 80


def test_lines_are_bounded_and_the_rest_is_counted(caplog: pytest.LogCaptureFixture) -> None:
    clock = ClockAt(10_000)
    metrics = Metrics(node="n1", process=False)
    slow = SlowLog(1_000, clock, metrics)
    for _ in range(50):
        slow.on_write(2, entry(staged=1_000, proposed=1_100, durable=0))
    assert len(reported(caplog)) == LINES_MAX
    clock.ms += 1_000
    slow.on_write(2, entry(staged=1_000, proposed=1_100, durable=0))
    assert reported(caplog)[-1]["left_out_before"] == 50 - LINES_MAX
    assert metrics.slow_requests == 2 * 51


def test_entries_learn_when_they_became_durable() -> None:
    """Each entry gets the time of the first disk acknowledgement that covers it."""
    proposals = Proposals()
    for index in (5, 6, 7):
        proposals.proposed.append(entry(staged=1, proposed=2, durable=0, index=index))
    proposals.on_durable(5, 10)
    proposals.on_durable(7, 20)
    proposals.on_durable(7, 30)
    assert [one.durable_ms for one in proposals.proposed] == [10, 20, 20]


def hold_up(cluster: LocalCluster, *names: str, wait: Callable[[], object]) -> None:
    """Call `wait` before each log commit on these nodes."""
    for name in names:
        writer = cluster.nodes[name].multiraft.environment.log_store.journaled._writer  # type: ignore[attr-defined]
        commit: Callable[[Sequence[Any]], None] = writer._commit

        def slowly(jobs: Sequence[Any], commit: Callable[[Sequence[Any]], None] = commit) -> None:
            wait()
            commit(jobs)

        writer._commit = slowly


@pytest.mark.medium
async def test_a_real_cluster_distinguishes_slow_disks_from_slow_peers(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)
    async with LocalCluster(nodes=3, slow_request_ms=80) as cluster, cluster.client() as kv:
        await kv.put(b"k", b"0")
        leader = await cluster.leader()
        followers = [name for name in cluster.nodes if name != leader]
        caplog.clear()
        released = threading.Event()
        hold_up(cluster, leader, wait=lambda: released.wait(30))
        try:
            await kv.put(b"leader only", b"1")
            assert not released.is_set(), "two followers are a majority"
        finally:
            released.set()
        # The followers' disks may also have been slow, but the write never waited for the leader's disk.
        assert all(one["fsync_ms"] == 0 for one in reported(caplog) if one.get("key") == "leader only")

        hold_up(cluster, leader, wait=lambda: time.sleep(0.15))
        hold_up(cluster, *followers, wait=lambda: time.sleep(1))
        await kv.put(b"all", b"2")
        (line,) = [one for one in reported(caplog) if one.get("key") == "all"]
        assert line["fsync_ms"] >= 100
        assert line["consensus_ms"] >= 100
        assert line["fsync_ms"] + line["consensus_ms"] >= 990
        assert line["total_ms"] == sum(line[part] for part in ("queue_ms", "fsync_ms", "consensus_ms", "apply_ms"))
        assert cluster.nodes[leader].metrics.slow_requests >= 1


async def test_unanswered_writes_are_reported_with_what_they_wait_for(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with LocalCluster(nodes=3, slow_request_ms=80) as cluster, cluster.client(timeout=0.5) as kv:
        await kv.put(b"k", b"0")
        leader = await cluster.leader()
        for name in list(cluster.nodes):
            if name != leader:
                await cluster.kill(name)
        with pytest.raises(KVError):
            await kv.put(b"k", b"1")
        await cluster.until(_has_logged(caplog), seconds=5)
        assert reported(caplog)[-1]["waits_for"] == "a quorum"


def _has_logged(caplog: pytest.LogCaptureFixture) -> Callable[[], Any]:
    async def found() -> bool:
        return any(one["message"] == "writes without an answer" for one in reported(caplog))

    return found

"""Frame sizes, renewals and back-off of a client with much bulk work, on virtual time."""

import asyncio
from collections import Counter
from functools import partial

import pytest

from jepsen.sim.loop import simulated
from kvstore.base.errors import Code
from kvstore.base.limits import ENTRY_OPERATIONS_MAX, FRAME_COST_MAX, KIB, MIB, Limits
from kvstore.client import BatchDone, Overloaded, Put
from kvstore.client.network.flights import FLIGHT_BYTES_MAX
from kvstore.operations import TxnDone, array_length, decode_mutations, decode_reads
from kvstore.operations.traits import cost
from kvstore.wire.stream import Mutate
from tests.client.fake_client import client_of
from tests.client.fake_cluster import Act, Cluster, Delay, Refuse, Shard
from tests.client.fake_transport import MemoryConnection
from tests.client.transfers import transfer, two_shards


def now():
    return asyncio.get_running_loop().time()


def puts(count, size=1):
    return [Put(0, b"%d" % number, bytes(size)) for number in range(count)]


def cost_of(frame):
    decode = decode_mutations if isinstance(frame, Mutate) else decode_reads
    return cost(decode(frame.operations, Limits()), len(frame.operations))


async def outcomes(calls):
    return Counter(map(type, await asyncio.gather(*calls, return_exceptions=True)))


class Queue:
    """A node that completes `rate` mutations per second, and sheds those that would wait too long."""

    def __init__(self, rate, seconds_max):
        self.rate, self.seconds_max = rate, seconds_max
        self.busy_until = self.shed = 0

    def __call__(self, node, frame):
        if not isinstance(frame, Mutate):
            return None
        count = array_length(frame.operations)
        if self.busy_until - now() > self.seconds_max or count > self.rate * self.seconds_max:
            self.shed += count
            return Refuse(Code.OVERLOADED)
        self.busy_until = max(self.busy_until, now()) + count / self.rate
        return Delay(self.busy_until - now())


@pytest.mark.parametrize(("keys", "size", "frames"), [(1_000, 1, 20), (100, 1, 2), (2, 1, 1), (2, 512 * KIB, 7)])
@simulated
async def test_a_frame_of_batches_fits_into_a_log_entry(keys, size, frames):
    cluster = Cluster()
    async with client_of(cluster) as kv:
        assert await outcomes(kv.batch(puts(keys, size)) for _ in range(20)) == {BatchDone: 20}
    assert len(cluster.frames()) == frames
    assert max(map(cost_of, cluster.frames())) <= ENTRY_OPERATIONS_MAX


@simulated
async def test_scans_share_frames_up_to_the_same_cost():
    cluster = Cluster()
    async with client_of(cluster) as kv:
        await asyncio.gather(*(kv.scan_page(limit=1_000) for _ in range(64)))
    assert [cost_of(frame) for frame in cluster.frames()] == [16 * 63] * 4


@simulated
async def test_large_puts_respect_the_cost_of_a_frame_and_the_bytes_in_flight():
    cluster = Cluster()
    cluster.limits = Limits(request_bytes_max=8 * MIB)
    async with client_of(cluster) as kv:
        await kv.put("a", "1")
        cluster.script = lambda node, frame: Delay(0.5)
        value = bytes(7 * KIB)
        calls = asyncio.ensure_future(outcomes(kv.put(str(number), value) for number in range(1_024)))
        assert await calls == {int: 1_024}
        assert max(map(cost_of, cluster.frames())) <= FRAME_COST_MAX
        before, value = len(cluster.frames()), bytes(MIB)
        calls = asyncio.ensure_future(outcomes(kv.put(str(number), value) for number in range(40)))
        await asyncio.sleep(0.4)
        assert sum(len(frame.operations) for frame in cluster.frames()[before:]) <= FLIGHT_BYTES_MAX + 4 * MIB
        assert await calls == {int: 40}
    assert len(cluster.log()) == 1 + 1_024 + 40


@simulated
async def test_batches_back_off_together_and_keep_the_node_busy():
    cluster = Cluster()
    cluster.script = queue = Queue(rate=20, seconds_max=0.25)
    async with client_of(cluster, timeout=60) as kv:
        began, batch = now(), puts(600)
        assert await outcomes(kv.batch(batch) for _ in range(200)) == {BatchDone: 200}
        assert now() - began < 1.25 * 200 / queue.rate
    assert queue.shed < 60
    assert len(cluster.log()) == 200


@simulated
async def test_a_node_that_sheds_everything_gets_one_frame_per_pause_and_plain_calls_continue():
    cluster = Cluster()
    cluster.script = lambda node, frame: Refuse(Code.OVERLOADED) if len(frame.operations) > KIB else None
    async with client_of(cluster, timeout=20) as kv:
        batch = puts(1_000)
        calls = [asyncio.ensure_future(kv.batch(batch)) for _ in range(100)]
        await asyncio.sleep(5)
        await asyncio.gather(kv.put("a", "1", timeout=0.05), kv.get("a", timeout=0.05), kv.batch(puts(2), timeout=0.05))
        assert await outcomes(calls) == {Overloaded: 100}
        assert sum(array_length(frame.operations) for frame in cluster.frames() if isinstance(frame, Mutate)) < 100
        cluster.script = None
        assert await outcomes(kv.batch(batch) for _ in range(20)) == {BatchDone: 20}


@pytest.mark.parametrize("fault", [Act.DROP_AFTER, Act.DROP_BEFORE])
@simulated
async def test_waiting_batches_survive_a_lost_connection_and_end_when_the_client_closes(fault):
    cluster = Cluster()
    async with client_of(cluster) as kv:
        cluster.then(Delay(0.1), fault)
        assert await outcomes(kv.batch(puts(600)) for _ in range(40)) == {BatchDone: 40}
        assert len(cluster.log()) == 40
        cluster.script = lambda node, frame: Refuse(Code.OVERLOADED)
        calls = [asyncio.ensure_future(kv.batch(puts(600))) for _ in range(40)]
        await asyncio.sleep(0.05)
    assert all(error.definite for error in await asyncio.gather(*calls, return_exceptions=True))


@pytest.mark.parametrize("waiting_max", [100, 1_000])
@simulated
async def test_renewals_pass_the_limits_on_pending_calls_and_frames_in_flight(waiting_max):
    cluster = Cluster()
    async with client_of(cluster, waiting_max=waiting_max, timeout=10) as kv, kv.lease(3) as lease:
        cluster.script = lambda node, frame: None if isinstance(frame, Mutate) else Delay(9)
        reads = []
        for _ in range(400):
            reads.append(asyncio.ensure_future(kv.scan_page()))
            await asyncio.sleep(0.001)  # a frame each
        assert not await lease.wait_lost(7)
        await outcomes(reads)


@simulated
async def test_renewals_overtake_frames_that_wait_for_the_socket(monkeypatch):
    async def send(connection, message, send_at_once=MemoryConnection.send_at_once):
        await asyncio.sleep(len(message) / (2 * MIB))
        send_at_once(connection, message)

    monkeypatch.setattr(MemoryConnection, "send", send)
    monkeypatch.setattr(MemoryConnection, "send_at_once", lambda connection, message: False)
    cluster = Cluster()
    cluster.limits = Limits(value_bytes_max=256 * KIB, request_bytes_max=MIB)
    async with client_of(cluster, timeout=60) as kv, kv.lease(3) as lease:
        assert await outcomes(kv.batch(puts(3, 256 * KIB)) for _ in range(24)) == {BatchDone: 24}
        assert not lease.lost


@pytest.mark.slow
@simulated
async def test_many_transact_callers_keep_the_commit_rate_with_definite_outcomes_and_few_wasted_reads(monkeypatch):
    monkeypatch.setattr(Shard, "coordinate", lambda shard, txn: TxnDone(None, []))
    cluster, seen = two_shards(), Counter()
    cluster.script = queue = Queue(rate=100, seconds_max=0.5)

    async def caller(kv, number, end):
        while now() < end:
            seen.update(await outcomes([kv.transact(partial(transfer, f"a{number}", f"z{number}"))]))

    async with client_of(cluster) as kv:
        await asyncio.gather(*(caller(kv, number, now() + 15) for number in range(1_000)))
    commits = seen.pop(type(None))
    assert commits > 0.9 * 15 * queue.rate
    assert set(seen) == {Overloaded}
    assert queue.shed < commits / 4
    reads = sum(cost_of(frame) for frame in cluster.frames() if not isinstance(frame, Mutate))
    assert reads / 2 < commits + 1_000  # only the first calls, which all start together, waste a read

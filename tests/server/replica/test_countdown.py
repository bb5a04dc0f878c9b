"""Countdowns with little memory, against a dictionary of deadlines. The test plays the part of multiraft/upkeep.py."""

import random
from dataclasses import dataclass

import pytest

from kvstore.base.errors import DamagedRecord
from kvstore.server.replica import countdown, seen_starts, timer_queue
from kvstore.server.replica.countdown import Countdown
from kvstore.server.replica.timer_queue import TimerPool
from kvstore.server.state.timers import Timers
from kvstore.storage.planes import TIMERS
from tests.server.state.fake_store import FakeStore

TICK_MS = 50
LATE_MS = 2 * seen_starts.JITTER_MS + 3 * TICK_MS
STEP = 6


@pytest.fixture(autouse=True)
def little_memory(monkeypatch):
    monkeypatch.setattr(countdown, "LOAD_STEP", STEP)
    monkeypatch.setattr(timer_queue, "PARTITION_MAX", 32)
    monkeypatch.setattr(timer_queue, "NEAR_MS", 4_000)
    monkeypatch.setattr(timer_queue, "POOL_BYTES", 3_000)


class Store(FakeStore):
    def __init__(self):
        super().__init__()
        self.records_read = 0
        self.damaged = None

    def get(self, key):
        if self.damaged is not None and key == TIMERS + self.damaged:
            raise DamagedRecord("as the test wants it", data_key=self.damaged)
        return super().get(key)

    def page(self, start, end, **limits):
        pairs, last = super().page(start, end, **limits)
        self.records_read += len(pairs)
        if self.damaged is not None and TIMERS + self.damaged in dict(pairs):
            raise DamagedRecord("as the test wants it", data_key=self.damaged)
        return pairs, last


@dataclass
class Shard:
    start: bytes
    end: bytes
    timers: Timers
    countdown: Countdown
    skew_ms: int = 10**9  # of its timestamps


class Node:
    def __init__(self):
        self.now, self.store, self.pool = 0, Store(), TimerPool()
        timers = Timers(self.store, TIMERS, None)
        self.shards = [Shard(b"", b"\xff", timers, Countdown(timers, self, self.pool))]
        self.deadlines = {}
        self.excused_ms = {}  # by key: lateness that a restart may add
        self.damage_met = 0

    def boot_ms(self):
        return self.now

    def write(self, key, ttl_ms):
        shard = next(one for one in self.shards if key < one.end)
        self.deadlines.pop(key, None)
        self.excused_ms.pop(key, None)
        if ttl_ms:
            shard.timers.start(key, ttl_ms, self.now + shard.skew_ms)
            self.deadlines[key] = self.now + ttl_ms
        else:
            shard.timers.cancel(key)
        shard.countdown.follow()

    def tick(self, lose=lambda: False):
        self.now += TICK_MS
        for shard in self.shards:
            while self._expire(shard, lose) or self._load(shard):
                pass
        if self.pool.needs_balance:
            self.balance()
        for key, deadline in self.deadlines.items():
            assert self.now <= deadline + LATE_MS + self.excused_ms.get(key, 0), f"{key} is late"

    def _expire(self, shard, lose):
        taken = shard.countdown.queue.take(self.now, STEP)
        for _, key, serial in () if lose() else taken:
            assert self.deadlines.pop(key) <= self.now, f"{key} is early"
            assert shard.timers.cancel(key, serial)
        shard.countdown.follow()
        shard.countdown.queue.put_back(taken)
        return taken

    def _load(self, shard):
        try:
            return shard.countdown.load_step(shard.start, shard.end, keep_due=True)
        except DamagedRecord:
            self.damage_met += 1
            return True

    def balance(self):
        self.pool.balance([one.countdown.queue for one in self.shards], self.now)
        for shard in self.shards:
            while shard.countdown.queue.shed():
                pass

    def checkpoint(self, shard):
        shard.timers.checkpoint(*shard.countdown.measure())
        shard.countdown.follow()

    def restart(self, shard):
        self.checkpoint(shard)
        shard.countdown = Countdown(shard.timers, self, self.pool)

    def split(self, key):
        at, left = next((at, one) for at, one in enumerate(self.shards) if key < one.end)
        if key > left.start:
            timers = Timers(self.store, TIMERS, left.timers.meta)
            self.shards.insert(at + 1, Shard(key, left.end, timers, left.countdown.split(key, timers), left.skew_ms))
            left.end = key

    def merge(self, at):
        left, right = self.shards[at], self.shards.pop(at + 1)
        left.timers.absorb(right.timers)
        left.countdown.absorb(right.start, right.countdown)
        left.end = right.end

    def run(self, ms):
        for _ in range(ms // TICK_MS):
            self.tick()

    @property
    def partitions(self):
        return [partition for one in self.shards for partition in one.countdown.queue._partitions]

    @property
    def bytes(self):
        return sum(len(one.live) * (timer_queue.HELD_BYTES + 4) + len(one.packed) for one in self.partitions)

    @property
    def counted(self):
        return sum(len(one.countdown.queue) for one in self.shards)


def key_of(number):
    return b"%04d" % number


@pytest.mark.parametrize("seed", range(6))
def test_against_a_dictionary(seed, monkeypatch):
    monkeypatch.setattr(timer_queue, "POOL_BYTES", (2_000, 6_000, 40_000)[seed % 3])
    for limit in ("SPANS_MAX", "MERGED_MAX"):  # beyond them, these clock jumps may delay a timer by its whole TTL
        monkeypatch.setattr(seen_starts, limit, 10_000)
    rng, node, most = random.Random(seed), Node(), 0
    for _ in range(500):
        for _ in range(rng.choice((0, 2, 12))):
            ttl_ms = rng.choice((0, 1, 300, 2_000, 3_500, rng.randrange(1, 12_000), 12_000))
            node.write(key_of(rng.randrange(900)), ttl_ms)
        shard, chance = rng.choice(node.shards), rng.random()
        if chance < 0.02:
            node.split(key_of(rng.randrange(900)))
        elif chance < 0.04 and len(node.shards) > 1:
            node.merge(rng.randrange(len(node.shards) - 1))
        elif chance < 0.2:
            node.checkpoint(shard)
            stored = node.store.scan(TIMERS + shard.start, TIMERS + shard.end, limit=1, bytes_max=1)[0]
            assert shard.timers.elapsed or not stored
        elif chance < 0.35:
            shard.skew_ms += rng.choice((-3_000, 700, 60_000))
        elif chance < 0.36 and seed % 2:
            node.restart(shard)
            node.excused_ms |= {key: 12_000 for key in node.deadlines if shard.start <= key < shard.end}
        node.tick(lambda: rng.random() < 0.1)
        most = max(most, len(node.deadlines))
        assert node.bytes <= node.pool.bytes_max + 300 * len(node.partitions)  # each may hold and pack one
        if not any(one.countdown.loading for one in node.shards):
            assert node.counted == len(node.deadlines)
    assert most > 200
    node.run(25_000)
    assert not node.deadlines
    assert not any(one.countdown.queue for one in node.shards)


def test_distant_timers_are_not_held_and_are_read_only_when_their_time_approaches():
    node = Node()
    for number in range(500):
        node.write(key_of(number), 20_000)
    node.restart(node.shards[0])
    node.tick()
    assert (node.bytes, node.counted, node.store.records_read) == (0, 500, 500)
    node.run(18_000)
    assert node.store.records_read == 500
    node.run(3_000)
    assert not node.deadlines
    assert node.store.records_read <= 3 * 500  # also to hold the first few, and then to expire the rest


def test_deleting_distant_timers_ends_the_checkpoints():
    node = Node()
    for ttl_ms in (10**9, 0):
        for number in range(100):
            node.write(key_of(number), ttl_ms)
        node.run(200)
    node.checkpoint(node.shards[0])
    assert node.shards[0].countdown.checkpoint_at() is None


def test_a_steady_flow_reads_each_timer_only_a_few_times(monkeypatch):
    monkeypatch.setattr(timer_queue, "PARTITION_MAX", 256)
    monkeypatch.setattr(timer_queue, "POOL_BYTES", 12_000)  # 50 timers if all were held
    rng, node = random.Random(0), Node()
    for _ in range(200):
        for _ in range(10):
            node.write(key_of(rng.randrange(10_000)), 4_000)
        node.tick()
    assert len(node.deadlines) > 700
    assert node.store.records_read < 5 * 2_000


@pytest.mark.parametrize("packed", [False, True])
def test_a_damaged_timer_delays_no_other(packed, monkeypatch):
    node = Node()
    for number in range(100):
        node.write(key_of(number), (3_000 if packed else 5_000) + number)
    node.run(200)
    node.balance()
    keys = [key for one in node.partitions for _, key, _ in one.unpacked()]
    node.store.damaged = damaged = keys[3] if packed else key_of(41)
    node.excused_ms[damaged] = countdown.DAMAGED_RETRY_MS
    node.run(6_000)
    assert (list(node.deadlines), node.damage_met) == ([damaged], 1)
    node.checkpoint(node.shards[0])
    node.store.damaged = None
    node.run(countdown.DAMAGED_RETRY_MS)
    assert not node.deadlines


def test_remembered_start_times_are_bounded():
    seen = seen_starts.SeenStarts()
    for serial in range(1, 2_000):
        seen = seen.extended(serial, serial, serial * 1_000)
        if serial % 500 < 40:
            seen = seen.joined(key_of(serial), seen)
        assert len(seen.current) + sum(len(one.starts) for one in seen.merged) <= seen_starts.SPANS_MAX
        assert len(seen.merged) <= seen_starts.MERGED_MAX

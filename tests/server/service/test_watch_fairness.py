"""Thousands of costly watches do not hold up another watch of their keyspace."""

import asyncio
from types import SimpleNamespace

import pytest

from jepsen.sim.loop import simulated
from kvstore.base.tasks import Tasks
from kvstore.operations import Change, Delta, Found
from kvstore.server.metrics import Metrics
from kvstore.server.resources.pool import Pool
from kvstore.server.service.authenticator import ANONYMOUS
from kvstore.server.service.watch import feed as feeding
from kvstore.server.service.watch.catch_up import CatchUp
from kvstore.server.service.watch.feed import Feed
from kvstore.server.service.watch.watcher import Watcher
from kvstore.wire.stream import Watch, decode_deltas

FRAME_SECONDS = 0.01


class Sink:
    def __init__(self, watches=1):
        self.watches = watches
        self.revisions = []

    def watch_count(self):
        return self.watches

    def has_room(self):
        return True

    def on_changes(self, watch, deltas, progress):
        self.revisions += [change.revision for delta in decode_deltas(deltas) for change in delta.changes]


class Slices:
    """Every step takes FRAME_SECONDS."""

    used_up = True

    async def next(self):
        await asyncio.sleep(FRAME_SECONDS)

    pause = next

    async def run(self, steps):
        for _ in steps:
            await asyncio.sleep(0)


class Keyspace:
    """Stands for the source. A page of history has one revision."""

    keyspace = 2

    def __init__(self):
        self.history, self.behind = [], []
        self.slices = Slices
        self.tasks, self.metrics = Tasks(), Metrics(node="n1", process=False)
        self.feed = Feed(self, self.tasks, self.metrics, self.behind.append)
        self.feed.begin(b"", b"", 0)

    def route(self, key):
        return SimpleNamespace(end=b"")

    def recent(self, *_):
        return []

    async def changes(self, route, position, *, previous):
        return [self.history[position.at(position.start)]]

    def write(self, *keys):
        for key in keys:
            revision = len(self.history) + 1
            change = Change(key, revision, Found(b"v", revision, 1, revision), None)
            self.history.append(Delta(b"", b"", revision - 1, revision, [change]))
        self.feed.publish(self.history[-len(keys) :])

    def watch(self, sink, start, end, after=0):
        watcher = Watcher(Watch(1, "k", start, end, credit=1 << 40), ANONYMOUS, sink, lambda _: None, Pool(1 << 30))
        watcher.position.advance(start, end, after)
        self.feed.add(watcher)
        self.feed.join(watcher)
        return watcher


@simulated
async def test_a_late_round_leaves_costly_watches_behind_and_then_spends_nothing_on_them(monkeypatch):
    keyspace, crowd, other, sharing, encoded = Keyspace(), Sink(1_000), Sink(), Sink(), []
    for number in range(1_000):
        keyspace.watch(crowd, b"hot/", b"hot0%d" % number)
    for _ in range(20):
        keyspace.watch(sharing, b"hot/", b"hot1")
    keyspace.watch(other, b"other", b"other\0")
    for_stream = feeding.for_stream

    async def run(self, steps):
        for _ in steps:
            if encoded:
                await asyncio.sleep(FRAME_SECONDS * len(encoded))
                encoded.clear()

    monkeypatch.setattr(Slices, "run", run)
    monkeypatch.setattr(feeding, "for_stream", lambda deltas: encoded.append(None) or for_stream(deltas))
    keyspace.write(*[b"hot/k"] * 10)
    keyspace.write(b"other")
    await asyncio.sleep(1)
    assert other.revisions == [11]
    assert len(sharing.revisions) == 20 * 10
    assert 900 < len(keyspace.behind) < 1_000
    keyspace.write(b"hot/k", b"other")
    await asyncio.sleep(1)
    assert other.revisions == [11, 13]


@pytest.mark.parametrize("watches_per_stream", [1, 100])
def test_a_short_catch_up_does_not_wait_for_all_the_long_ones(watches_per_stream):
    @simulated
    async def scenario():
        keyspace, other = Keyspace(), Sink()
        keyspace.write(*[b"hot/k"] * 50, b"other")
        await asyncio.sleep(1)
        catch_up = CatchUp(keyspace.feed, keyspace, keyspace.tasks, keyspace.metrics, lambda: None)
        replays = [Sink(watches_per_stream) for _ in range(100)]
        for sink in replays:
            catch_up.add(keyspace.watch(sink, b"hot/", b"hot0"))
        await asyncio.sleep(10 if watches_per_stream == 1 else 0)  # until each has had its first page
        catch_up.add(keyspace.watch(other, b"other", b"other\0", after=50))
        await asyncio.sleep(0.2)
        assert other.revisions == [51]
        assert any(sink.revisions for sink in replays)
        await keyspace.tasks.close()

    scenario()

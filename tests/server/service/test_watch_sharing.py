"""Watches share a node: fan-out runs in slices, and no keyspace takes all of the buffers."""

import asyncio
import random
import re
from itertools import count
from types import SimpleNamespace

import msgspec
import pytest

from jepsen.sim.loop import VirtualLoop
from kvstore.base.errors import Code
from kvstore.base.limits import KIB, MIB, SLICE_SECONDS
from kvstore.base.position import Position
from kvstore.base.resume_token import encode_token
from kvstore.base.tasks import Tasks
from kvstore.operations import Change, Delta, Found, ReadChanges, encode
from kvstore.server.api.stream.session import StreamSession
from kvstore.server.api.stream.watches import CLOSED_PER_STEP, StreamWatches
from kvstore.server.metrics import Metrics
from kvstore.server.resources.long_work import LongWork, finish
from kvstore.server.resources.pool import Pool
from kvstore.server.service.authenticator import ANONYMOUS
from kvstore.server.service.watch import feed as feed_module
from kvstore.server.service.watch import hub, tail
from kvstore.server.service.watch.deltas import SMALL_FRAME_BYTES, size_of, small_frames
from kvstore.server.service.watch.feed import WAKEUPS_PER_SLICE, Feed
from kvstore.server.service.watch.recent import BYTES_MAX, Recent
from kvstore.server.service.watch.watcher import Watcher
from kvstore.wire import stream
from kvstore.wire.events import Tracker
from tests.server.service.secured import ask, secured
from tests.server.service.watch_world import run


def delta(revision, keys, value=b""):
    changes = [Change(key, revision, Found(value, revision, 1, 1), None) for key in sorted(keys)]
    return Delta(b"", b"", revision - 1, revision, changes)


class Reader:
    """A sink, with its watcher."""

    def __init__(self, feed, start, end):
        self.seen = []
        self.watcher = Watcher(stream.Watch(1, "k", start, end, credit=1 << 60), ANONYMOUS, self, feed.remove, Pool(1))
        self.began = feed.frontier.at(b"")
        self.watcher.position.advance(start, end, self.began)
        self.tracker = Tracker(encode_token(b"origin", self.watcher.position))
        feed.add(self.watcher)
        assert feed.join(self.watcher)

    def watch_count(self):
        return 0

    def has_room(self):
        return True

    def on_changes(self, watch, deltas, progress):
        self.seen += [(one.key, one.mod_revision) for one in self.tracker.take(stream.decode_deltas(deltas))]


def on_feed(scenario, looks_per_slice=10):
    async def main():
        work, behind, crashes = LongWork(count(step=SLICE_SECONDS / looks_per_slice).__next__), [], []
        source = SimpleNamespace(keyspace=2, slices=lambda: work.slices(2))
        feed = Feed(source, Tasks(crashes.append), Metrics(node="n1", process=False), behind.append)
        feed.begin(b"", b"", 0)
        await scenario(feed, behind)
        await asyncio.sleep(1)
        assert not crashes
        assert not feed.is_sending

    loop = VirtualLoop()
    try:
        loop.run_until_complete(main())
    finally:
        loop.close()


@pytest.mark.parametrize("seed", range(5))
def test_watchers_that_come_and_go_during_rounds_get_each_change_once(seed):
    rng, keys = random.Random(seed), [bytes([a, b]) for a in b"abc" for b in b"abc"]

    def owed(reader, log, upto):
        request = reader.watcher.request
        return [(key, at) for key, at in log if request.start <= key < request.end and reader.began < at <= upto]

    async def scenario(feed, behind):
        readers, log, overlapped = [], [], 0
        for revision in range(1, 80):
            readers.append(Reader(feed, *sorted(rng.sample(keys, 2))))
            if rng.random() < 0.2:
                readers.pop(rng.randrange(len(readers))).watcher.close()
            change = delta(revision, rng.sample(keys, 3))
            log += [(one.key, revision) for one in change.changes]
            overlapped += feed.is_sending
            feed.publish([change])
            if rng.random() < 0.3:
                feed.flush()
                finish(feed.report_progress(feed.groups.values()))
            for _ in range(rng.randrange(20)):
                await asyncio.sleep(0)
            for reader in readers:  # the etcd API reports this position as progress
                sent = owed(reader, log, reader.watcher.frontier.at(b""))
                assert reader.seen[: len(sent)] == sent
        await asyncio.sleep(1)
        assert overlapped > 10
        assert not behind
        assert [reader.seen for reader in readers] == [owed(reader, log, revision) for reader in readers]

    on_feed(scenario)


@pytest.mark.parametrize(("looks", "wakes_task", "most"), [(10, False, 11), (10**6, True, WAKEUPS_PER_SLICE)])
def test_a_change_reaches_many_watchers_over_many_iterations(looks, wakes_task, most):
    async def scenario(feed, behind):
        readers = [Reader(feed, b"", b"") for _ in range(200)]
        for reader in readers:
            reader.watcher.wakes_task = wakes_task
        feed.publish([delta(1, [b"k"])])
        reached = 0
        while reached < len(readers):
            before, reached = reached, sum([len(reader.seen) for reader in readers])
            assert reached - before <= most
            await asyncio.sleep(0)

    on_feed(scenario, looks)


def test_when_writes_outrun_a_round_only_the_wide_watchers_fall_behind():
    async def scenario(feed, behind):
        wide = [Reader(feed, b"", b"z%02d" % number) for number in range(50)]
        narrow = Reader(feed, b"zz", b"zz\0")
        feed.publish([delta(1, [b"zz", *(b"%d" % number for number in range(100))])])
        for revision in range(2, 3 + feed_module.WAITING_BYTES_MAX // MIB):
            feed.publish([delta(revision, [b"zzz"], bytes(MIB))])
        assert narrow.seen == [(b"zz", 1)], "the round ended at once"
        assert behind
        assert set(behind) == {reader.watcher for reader in wide if not reader.seen}
        assert {watcher.position.at(b"") for watcher in behind} == {0}

    on_feed(scenario)


def test_small_frames_continue_each_other_and_keep_revisions_whole():
    changes = [one for at in range(1, 101) for one in delta(at, [b"a", b"b", b"c"], bytes(4 * KIB)).changes]
    frames = [only for (only,) in small_frames([Delta(b"", b"", 0, 105, changes)])]
    assert [one for frame in frames for one in frame.changes] == changes
    assert [0, *(frame.upto for frame in frames)] == [*(frame.after for frame in frames), 105]
    for frame in frames:
        assert all(frame.after < one.revision <= frame.upto for one in frame.changes)
        assert size_of(frame.changes[:-3]) < SMALL_FRAME_BYTES


def test_a_busy_keyspace_or_a_huge_revision_displaces_no_recent_changes_of_others():
    recent = Recent()
    recent.add(1, delta(1, [b"k"]), 0)
    recent.add(1, delta(2, [b"k"], bytes(BYTES_MAX)), 0)
    for revision in range(1, 40):
        recent.add(2, delta(revision, [b"k"], bytes(MIB)), 0)
    assert recent.size <= BYTES_MAX
    assert [one.upto for one in recent.after(1, Position([(b"", 0)], b""), b"", b"")] == [1]


async def test_unread_changes_stay_within_the_share_and_other_readers_continue(monkeypatch):
    take, sessions = StreamSession.take, {}
    async with secured() as api, api.stream("reader") as slow, api.stream("reader") as fast, asyncio.timeout(60):
        api.cluster.nodes["n1"].multiraft.environment.memory.watches.total = 2 * MIB
        monkeypatch.setattr(StreamSession, "take", lambda session: take(sessions.setdefault(session, session)))
        for socket in (slow, fast):
            await ask(socket, stream.Watch(1, "default", b"", b"", credit=1 << 60))
        blocked = next(iter(sessions))
        monkeypatch.setattr(StreamSession, "take", lambda session: None if session is blocked else take(session))

        async def keys_until(socket, last):
            keys = []
            while last not in keys:
                for frame in stream.decode_replies(await socket.receive_bytes()):
                    keys += [int(one.key) for part in stream.decode_deltas(frame.deltas) for one in part.changes]
            return keys

        for number in range(10):
            assert await api.status("writer", "PUT", f"/v1/kv/default/{number}", data=bytes(400_000)) < 300
            assert await keys_until(fast, number) == [number]
        assert MIB <= blocked.out_bytes < MIB + 500_000
        async with api.stream("reader") as late:
            refused = await ask(late, stream.Watch(1, "default", b"", b""))
            assert (refused.code, refused.reason) == (Code.OVERLOADED, "share_exceeded")
        async with api.request("root", "GET", "/metrics") as response:
            assert re.search(r'kvstore_keyspace_watches{.*keyspace="default".*} 2', await response.text())
        monkeypatch.setattr(StreamSession, "take", take)
        blocked._wake()
        assert await keys_until(slow, 9) == list(range(10))


async def test_the_watches_of_a_lost_connection_end_in_steps():
    closed = []
    service = SimpleNamespace(open_watch=lambda frame, sink: SimpleNamespace(close=lambda: closed.append(frame.id)))
    watches = StreamWatches(service, lambda data: None, lambda: 0)
    for number in range(2 * CLOSED_PER_STEP + 1):
        watches.receive(stream.Watch(number, "default", b"", b""))
    watches.lost()
    assert len(closed) == CLOSED_PER_STEP
    for _ in range(2):
        await asyncio.sleep(0)
    assert sorted(closed) == list(range(2 * CLOSED_PER_STEP + 1))


def test_the_polls_of_clients_leave_room_for_nodes_and_are_answered_in_turn(monkeypatch):
    hubs, create = [], hub.WatchHub.__init__
    monkeypatch.setattr(hub.WatchHub, "__init__", lambda self, *rest: hubs.append(self) or create(self, *rest))

    async def scenario(world):
        revision = await world.kv.put(b"k", b"1")
        polls, shard, answers = hubs[-1], world.replicas()["n1"].state, []
        operation, rounds = ReadChanges(0, b"", [(b"", revision)], b""), []

        def reply(answer):
            answers.append(answer)
            rounds.append(len(answers))
            asyncio.get_running_loop().call_soon(rounds.clear)
            assert len(rounds) < 20

        for principal in ["client"] * (tail.WAITING_MAX + 1) + [""]:
            fields = (1, shard.group, shard.descriptor.version, 5_000, 1_000, msgspec.Raw(encode([operation])))
            polls.poll(stream.Poll(*fields, principal=principal, wait_ms=1_000), operation, reply)
        assert [one.code for one in answers] == [Code.OVERLOADED]
        await world.kv.put(b"k", b"2")
        await asyncio.sleep(0.5)
        assert [one.results[0].revision for one in answers[1:]] == [revision + 1] * (tail.WAITING_MAX + 1)

    run(scenario, nodes=1)


def test_a_page_of_recent_changes_takes_a_narrow_watch_past_many_of_other_keys():
    recent = Recent()
    for revision in range(1, 1_001):
        recent.add(1, delta(revision, [b"k"] if revision == 900 else [b"a", b"z"], bytes(4_000)), 0)
    (found,) = recent.after(1, Position([(b"k", 0)], b"l"), b"", b"")
    assert (found.start, found.end, found.upto, [one.revision for one in found.changes]) == (b"k", b"l", 1_000, [900])

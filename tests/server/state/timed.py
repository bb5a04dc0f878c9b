"""A keyspace that remembers when each change was made."""

import msgspec
from msgspec.structs import replace

from kvstore.base.errors import Code, error_type
from kvstore.base.key_ranges import overlap
from kvstore.base.shards import user_bounds
from kvstore.operations import Failure, Found
from kvstore.operations.past import NEWEST, OLDEST, ScanPast
from kvstore.operations.past_reads import list_changes, resolve
from kvstore.server.state import change_log, history_reads, overlay
from tests.server.state.histories import AMPLE, KEYS, Keyspace, divide_revisions


class Timed(Keyspace):
    """With `rng`, entries share timestamps or leave gaps. `times` has each change's, or 0 under the older rules."""

    def __init__(self, settings=AMPLE, rng=None):
        self.rng, self.times = rng, []
        super().__init__(settings)

    def next_entry(self, shard):
        self.stamp += self.rng.choice([0, 0, 1, 3]) if self.rng else 1
        return shard.applied_index + 1, 1, self.stamp

    def split(self, key):
        self.stamp += 1  # it is also the child's id
        super().split(key)
        self.stamp += 1

    def do(self, shard, *operations):
        results = super().do(shard, *operations)
        self.times += [self.stamp if shard.rules else 0] * (len(self.changes) - len(self.times))
        return results

    def ask(self, read):
        """The result for the range's first shard, with a cursor that continues into the next."""
        shard = self.owner(read.start)
        end = overlap(read.start, read.end, *user_bounds(shard.descriptor))[1]
        while (found := shard.read(shard.descriptor.version, [replace(read, end=end)], lambda: self.stamp)[0]) is None:
            pass
        if isinstance(found, Failure):
            raise error_type(Code(found.code))(found.message)
        return replace(found, cursor=end) if found.cursor is None and end != read.end else found

    async def asking(self, read):
        return self.ask(read)

    async def scan(self, time_ms, start=b"", end=b"", between=lambda: None):
        found = []
        for cursor, last, revision in (await resolve(self.asking, start, end, time_ms, consistent=False)).within(
            start, end
        ):
            rest = cursor
            while rest is not None and (not last or rest < last):
                between()
                page = self.ask(ScanPast(0, rest, last, 2, revision=revision, lifetimes=True, time_ms=time_ms))
                found += zip(page.items, page.lifetimes, strict=True)
                rest = page.cursor
        return found

    async def records(self, *arguments):
        return {one.key: Found(*msgspec.structs.astuple(one)[1:]) for one, _ in await self.scan(*arguments)}

    def expected(self, time_ms, start=b"", end=b""):
        records = {one.key: one.record for one, time in zip(self.changes, self.times, strict=True) if time < time_ms}
        return {key: record for key, record in records.items() if record and start <= key < (end or b"z")}

    async def oldest(self, start=b"", end=b""):
        return (await list_changes(self.asking, start, end, NEWEST, OLDEST, 1)).oldest_ms


def busy_keyspace(rng, monkeypatch, settings):
    monkeypatch.setattr(history_reads, "READ_BYTES_MAX", rng.choice([1, 2_000, 10**6]))
    monkeypatch.setattr(overlay, "OVERLAY_BYTES_MAX", rng.choice([800, 10**6]))
    monkeypatch.setattr(change_log, "BLOCK_BYTES", rng.choice([40, 10**6]))
    space = Timed(settings, rng)
    for _ in range(rng.choice([0, 40])):
        space.step(rng)
    if rng.random() < 0.4:
        divide_revisions(space, monkeypatch, rng)
    return space.activate()


def any_range(rng):
    start, end = sorted(rng.sample([b"", *KEYS, b"z"], 2))
    return rng.choice([(b"", b""), (start, end), (start, b""), (b"a", b"ab")])

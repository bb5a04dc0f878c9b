"""Sends StandbyWrite operations to the shards of a keyspace: the contents of a cut, or a change of role.

Invariant: a range counts as done only when the shards' own answers have covered it, whatever the routes say.
"""

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from functools import partial

import aiohttp
from msgspec.structs import replace

from kvstore.backup_format.changes import Row, blocks_of
from kvstore.backup_format.frames import LeaseGrant
from kvstore.backups.archive.merge import Merge
from kvstore.backups.backup.fetch import Blocking
from kvstore.backups.restore.records import BATCH_BYTES
from kvstore.backups.restore.upload import Uploader
from kvstore.backups.standby.ledger import Ledger, patiently
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES, RESTORE_RECORDS_MAX
from kvstore.operations import Restored
from kvstore.operations.leases import home_key
from kvstore.operations.standby import CutKey, Keys, LeaseKeys, LiveLeases, Rows, StandbyWrite, StartTimers
from kvstore.remote.shard_routes import field_bytes, parse_routes
from kvstore.remote.window import Window
from kvstore.storage.keys import DATA
from kvstore.storage.records import decode_data

BATCHES_AT_ONCE = 4
SHARDS_AT_ONCE = 32


class Overtaken(Exception):
    """A shard has a higher revision than this attempt."""

    def __init__(self, revision: int) -> None:
        super().__init__(f"a shard has revision {revision}, so another process is writing to it")
        self.revision = revision


class _Sender:
    def __init__(self, ledger: Ledger, session: aiohttp.ClientSession, keyspace: str) -> None:
        self._epoch = ledger.epoch
        self._uploader = Uploader(ledger.rest, session, keyspace, path="/v1/standby")

    async def send(self, start: bytes, end: bytes, revision: int, part: Rows | StartTimers | None) -> Restored:
        operation = StandbyWrite(0, start, end, self._epoch, revision, part)
        answer = await self._uploader.post(start, operation, final=("CONFLICT", "NOT_FOUND"))
        return Restored(answer["revision"], field_bytes(answer, "end"))


async def visit_shards(
    ledger: Ledger, session: aiohttp.ClientSession, steps: Mapping[str, tuple[int, StartTimers | None]]
) -> dict[str, int]:
    """Give every shard of these keyspaces the site's epoch, a revision and a part. Returns their highest revisions."""
    routes, highest = parse_routes(await patiently(ledger.rest.routes)), dict.fromkeys(steps, 0)

    async def visit(name: str, sender: _Sender, start: bytes, end: bytes) -> None:
        while True:
            reached = await sender.send(start, end, *steps[name])
            highest[name] = max(highest[name], reached.revision)
            if (start := reached.end) == end:
                return

    async with Window(SHARDS_AT_ONCE) as window:
        for name in steps:
            sender = _Sender(ledger, session, name)
            starts = sorted({b"", *(route.start for route in routes if route.keyspace == name)})
            for start, end in zip(starts, [*starts[1:], b""], strict=True):
                await window.start(visit(name, sender, start, end))
    return highest


async def announce_role(ledger: Ledger, session: aiohttp.ClientSession) -> dict[str, int]:
    """Return once every shard has the ledger's role in its log."""
    return await visit_shards(ledger, session, dict.fromkeys(await ledger.keyspaces(), (0, None)))


class CutWriter:
    """One attempt to write a cut. Raises Overtaken, CommandFailed and the errors of the Merge."""

    def __init__(self, ledger: Ledger, session: aiohttp.ClientSession, keyspace: str, revision: int) -> None:
        self._sender = _Sender(ledger, session, keyspace)
        self._revision = revision

    async def write_keys(
        self, merge: Merge, blocking: Blocking, *, is_whole: bool, is_etcd: bool, clock_ms: int
    ) -> int:
        """`clock_ms` is added to the TTLs. Returns the number of rows."""
        batches = _batches(merge.rows(), clock_ms)
        read = partial(blocking, partial(next, batches, []))
        start, rows, count = b"", await read(), 0
        async with Window(BATCHES_AT_ONCE) as window:
            while True:
                following = await read()
                end = following[0].key if following else b""
                await window.start(self._write_batch(start, end, Keys(rows, is_whole), is_etcd=is_etcd))
                start, rows, count = end, following, count + len(rows)
                if not following:
                    return count

    async def _write_batch(self, start: bytes, end: bytes, part: Keys, *, is_etcd: bool) -> None:
        await self._write(start, end, part, is_whole=part.is_whole)
        if not is_etcd:  # which has one shard, so its keys are listed already
            leased = sorted([(row.lease, row.key) for row in part.rows if row.lease], key=lambda one: home_key(one[0]))
            await self._write(b"", b"", LeaseKeys(leased), is_whole=False)

    async def write_leases(self, merge: Merge, grants: Sequence[LeaseGrant]) -> None:
        """After the keys, so that a lease that ends has none left."""
        grants = sorted(grants, key=lambda one: home_key(one.id))
        homes = [home_key(one.id) for one in grants]
        for start, end in _joined([part.range for part in merge.parts]):
            first, stop = bisect_left(homes, start), bisect_left(homes, end) if end else len(homes)
            while True:
                last = min(stop, first + RESTORE_RECORDS_MAX)
                rows = [(one.id, one.ttl_ms, one.owner) for one in grants[first:last]]
                await self._write(start, homes[last] if last < stop else end, LiveLeases(rows), is_whole=True)
                if last == stop:
                    break
                start, first = homes[last], last

    async def _write(self, start: bytes, end: bytes, part: Rows, *, is_whole: bool) -> None:
        """Unless the part stands for the whole range, the shards without a row are left alone."""
        while is_whole or part.rows:
            keys = part.keys()
            reached = await self._sender.send(start if is_whole else keys[0], end, self._revision, part)
            if reached.revision > self._revision:
                raise Overtaken(reached.revision)
            if (start := reached.end) == end:
                return
            part = replace(part, rows=part.rows[bisect_left(keys, start) :])


def _batches(rows: Iterator[Row], clock_ms: int) -> Iterator[list[CutKey]]:
    for block in blocks_of(rows, BATCH_BYTES, RESTORE_RECORDS_MAX):
        yield [_cut_key(row, clock_ms) for row in block]


def _cut_key(row: Row, clock_ms: int) -> CutKey:
    stored, raw, ttl_ms, lease = row
    key = stored[len(DATA) + KEYSPACE_PREFIX_BYTES :]
    if not raw:
        return CutKey(key, None)
    one, deadline_ms = decode_data(stored, raw), clock_ms + ttl_ms if ttl_ms and not lease else 0
    return CutKey(key, one.value, one.mod_revision, one.create_revision, one.version, deadline_ms, lease)


def _joined(ranges: Sequence[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """From ordered ranges of full keys to the fewest ranges of user keys."""
    joined: list[tuple[bytes, bytes]] = []
    for start, end in ranges:
        joined.append((joined.pop()[0] if joined and joined[-1][1] == start else start, end))
    return [(start[KEYSPACE_PREFIX_BYTES:], end[KEYSPACE_PREFIX_BYTES:]) for start, end in joined]

"""Shard backup and restore streams, over real HTTP with a fake backend."""

import asyncio
import io

import msgspec
import pytest

from kvstore.backup_format.frames import BackupDamaged, FrameReader, Kind
from kvstore.backup_format.piece import PieceCheck
from kvstore.base.errors import DamagedRecord
from kvstore.operations import Found, Item
from kvstore.storage.errors import SnapshotLost
from kvstore.storage.keys import DATA
from tests.server.api.conftest import Served

PATH = "/v1/shards/2/backup"
PREFIX = b"\0\0\0\1"


def check(body: bytes) -> tuple[PieceCheck, list[bytes]]:
    """Verify a complete backup segment, and return its checker and its keys."""
    piece, reader, keys = PieceCheck(), FrameReader(), []
    for frame in reader.feed(body):
        keys += [key for key, _ in piece.accept(frame)]
    reader.finish()
    assert piece.info("piece", "", len(body)).records == len(keys)
    return piece, keys


async def test_a_shard_as_a_stream(api: Served) -> None:
    response, body = await api.call("GET", PATH)
    assert response.status == 200
    assert response.headers["Content-Type"] == "application/vnd.kvstore.backup"
    piece, keys = check(body)
    assert keys == [DATA + PREFIX + key for key in (b"a", b"b", b"c")]
    assert piece.header is not None
    reported = (piece.header.cluster, piece.header.node, piece.header.keyspace_name, piece.header.revision)
    assert reported == ("c0ffee", "n1", "default", 50)
    assert (piece.header.shard, piece.header.version, piece.header.index, piece.header.term) == (2, 3, 9, 4)
    assert api.admin.backups.opened == 0


async def test_a_part_of_it_and_nothing(api: Served) -> None:
    for query, keys in (("?start=b", [b"b", b"c"]), ("?start=a%00&end=c", [b"b"]), ("?start=x", [])):
        _, body = await api.call("GET", PATH + query)
        assert check(body)[1] == [DATA + PREFIX + key for key in keys]


@pytest.mark.parametrize("error", [DamagedRecord("damaged"), SnapshotLost("the map has grown"), TimeoutError()])
async def test_a_stream_that_can_not_continue_says_why(api: Served, error: Exception) -> None:
    api.admin.backups.fail = error
    response, body = await api.call("GET", PATH)
    assert response.status == 200
    last = list(FrameReader().feed(body))[-1]
    assert last.kind is Kind.FAILED
    assert (str(error) or "timed out: less than 16 MiB were sent in 600 s") == last.body.decode()
    with pytest.raises(BackupDamaged):
        check(body)
    assert api.admin.backups.opened == 0
    assert not api.fatal, "a damaged record stops its replica, not the node"


@pytest.mark.parametrize(
    ("path", "status"),
    [
        (PATH + "?start=b&end=a", 400),
        (PATH + "?start=b&end=b", 400),
        (PATH + "?prefix=b", 400),
        (PATH + "?start=" + "x" * 4_097, 413),
        ("/v1/shards/7/backup", 404),
        ("/v1/shards/x/backup", 400),
    ],
)
async def test_invalid_requests_open_no_backup(api: Served, path: str, status: int) -> None:
    response, _ = await api.call("GET", path)
    assert response.status == status
    assert api.admin.backups.opened == 0


async def test_restore(api: Served) -> None:
    records = [Item(b"a", b"1", 7, 5, 3), Item(b"\xff", b"", 9, 9, 1)]
    body = msgspec.msgpack.encode((b"a", 1_000, records))
    for _ in range(2):
        response, answer = await api.call("POST", "/v1/restore/default", data=io.BytesIO(body))
        assert response.status == 200, answer
        assert msgspec.json.decode(answer) == {"revision": 1_000, "end": ""}
    assert api.router.state.data == {b"a": Found(b"1", 7, 5, 3), b"\xff": Found(b"", 9, 9, 1)}


@pytest.mark.parametrize(
    ("body", "status"),
    [
        (b"", 400),
        (msgspec.msgpack.encode([b"", 5]), 400),
        (msgspec.msgpack.encode([b"", 5, [], 1]), 400),
        (msgspec.msgpack.encode([b"", 5, [], [1]]), 400),
        (msgspec.msgpack.encode([b"", 5, [Item(b"a", b"", 1, 1, 1)], [-1]]), 400),
        (msgspec.msgpack.encode([b"", -5, []]), 400),
        (msgspec.msgpack.encode([b"", 5, [Item(b"a", b"", 6, 6, 1)]]), 400),
        (msgspec.msgpack.encode([b"", 5, [Item(b"a" * 4_097, b"", 1, 1, 1)]]), 413),
        (msgspec.msgpack.encode([b"", 5, [Item(b"a", bytes(1 << 21), 1, 1, 1)]]), 413),
    ],
)
async def test_a_restore_that_is_refused_before_it_goes_anywhere(api: Served, body: bytes, status: int) -> None:
    response, _ = await api.call("POST", "/v1/restore/default", data=io.BytesIO(body))
    assert response.status == status
    assert api.router.calls == []


@pytest.mark.usefixtures("no_drain_timeout")
async def test_a_stream_ends_when_its_node_stops(api: Served) -> None:
    api.admin.backups.keys = [b"%06d" % number for number in range(100_000)]
    async with api.http.get(api.url + PATH) as response:
        await response.content.readany()
        async with asyncio.timeout(30):
            await api.runner.drain()
            body = await response.content.read()
    assert len(body) < 5_000_000
    assert b"the node is stopping" in body[-100:]
    assert api.admin.backups.opened == 0

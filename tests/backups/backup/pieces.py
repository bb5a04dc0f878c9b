"""Builds backups with arbitrary keys, without a cluster."""

import asyncio
import itertools
import tarfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from kvstore.backup_format.frames import (
    Frame,
    FrameReader,
    Kind,
    PieceEnd,
    PieceHeader,
    encode_end,
    encode_frame,
    encode_header,
)
from kvstore.backup_format.piece import PieceEncoder, PieceInfo
from kvstore.backups.backup import manifest
from kvstore.backups.backup.destination import Destination
from kvstore.backups.backup.directory import PART
from kvstore.backups.backup.files import MANIFEST
from kvstore.backups.backup.manifest import Manifest
from kvstore.backups.backup.piece_files import read_info
from kvstore.backups.backup.store import put
from kvstore.backups.backup.tar_file import place_for
from kvstore.base.shards import keyspace_prefix, keyspace_range
from kvstore.storage.keys import DATA
from kvstore.storage.protocol import Record
from kvstore.storage.records import encode_data
from kvstore.storage.state.chunks import encode_chunk

CLUSTER = "c0ffee"
NOW_MS = 1_700_000_000_000
PREFIX = keyspace_prefix(1)
WHOLE = keyspace_range(1)

Data = Mapping[bytes, Record]
SOME_DATA = {b"k%d" % number: Record(b"v" * 300, number, number, 1) for number in range(1, 8)}


def header(
    low: bytes = b"", high: bytes = b"", *, shard: int = 2, taken_ms: int = NOW_MS, **other: object
) -> PieceHeader:
    fields: dict[str, object] = {
        "cluster": CLUSTER,
        "node": "n1",
        "keyspace": 1,
        "keyspace_name": "default",
        "start": PREFIX + low,
        "end": PREFIX + high if high else WHOLE[1],
        "shard": shard,
        "version": 3,
        "revision": 1_000,
        "index": 77,
        "term": 4,
        "stamp": NOW_MS,
        "taken_ms": taken_ms,
    }
    return PieceHeader(**{**fields, **other})  # type: ignore[arg-type]


def blocks_of(data: Data, *, shard: int = 2, per_block: int = 3) -> list[bytes]:
    stored = [(DATA + PREFIX + key, record) for key, record in sorted(data.items())]
    pairs = [(key, encode_data(key, record)) for key, record in stored]
    parts = [pairs[at : at + per_block] for at in range(0, len(pairs), per_block)] or [[]]
    return [encode_chunk(shard, number, part, last=number + 1 == len(parts)) for number, part in enumerate(parts)]


def stream_of(head: PieceHeader, data: Data) -> bytes:
    """Encode a backup segment as a node streams it."""
    blocks = blocks_of(data, shard=head.shard)
    size = sum(len(DATA + PREFIX + key) + len(record.value) + 28 for key, record in data.items())
    end = PieceEnd(len(blocks), len(data), size)
    return b"".join([encode_header(head), *[encode_frame(Kind.BLOCK, one) for one in blocks], encode_end(end)])


def frames_of(stream: bytes) -> list[Frame]:
    return list(FrameReader().feed(stream))


def write_piece(path: Path, head: PieceHeader, data: Data, *, compress: bool = True) -> PieceInfo:
    parts: list[bytes] = []
    piece = PieceEncoder(parts.append, compress=compress)
    for frame in frames_of(stream_of(head, data)):
        piece.add(frame)
    path.write_bytes(b"".join(parts))
    return piece.info(path.name)


def add_piece(destination: Destination, head: PieceHeader, data: Data) -> PieceInfo:
    name = destination.new_piece()
    put(destination.store, name, stream_of(head, data))
    return read_info(destination.store, name)


def take_over(destination: Destination, *, cluster: str = CLUSTER, now_ms: int = NOW_MS):
    """Return the segments that were kept and the messages about those that were dropped."""
    pieces, dropped = [], []
    taking = destination.take_over(cluster=cluster, now_ms=now_ms, on_piece=pieces.append, on_dropped=dropped.append)
    assert asyncio.run(taking) == pieces
    return pieces, dropped


def seal(destination: Destination, pieces: Sequence[PieceInfo]) -> None:
    finished = manifest.finished(cluster=CLUSTER, keyspaces={"default": 1}, pieces=pieces, settings={}, ended_ms=NOW_MS)
    asyncio.run(destination.seal(finished))


def tar_of(folder: Path, path: Path) -> None:
    """Archive a backup directory the way a user would with tar."""
    with tarfile.open(path, "w", format=tarfile.GNU_FORMAT) as tar:
        for one in sorted(folder.iterdir()):
            if one.suffix != PART:
                tar.add(one, one.name)


def write_backup(folder: Path, data: Data, cuts: Sequence[bytes]) -> Manifest:
    edges = [b"", *cuts, b""]
    pieces = []
    for number, (low, high) in enumerate(itertools.pairwise(edges), 1):
        part = {key: one for key, one in data.items() if low <= key and (not high or key < high)}
        name = f"piece-{number:06}.kvb"
        pieces.append(write_piece(folder / name, header(low, high, shard=1 + number), part))
    finished = manifest.finished(
        cluster=CLUSTER, keyspaces={"default": 1}, pieces=pieces, settings={"rebalance": False}, ended_ms=NOW_MS + 5
    )
    (folder / MANIFEST).write_bytes(manifest.encode(finished))
    return finished


def take_backup(path: Path) -> int:
    """Take a two-segment backup as kvctl does. Return the number of segments that already existed."""
    with place_for(path) as folder:
        pieces, _ = take_over(folder)
        kept = len(pieces)
        for low, high, data in ((b"", b"z", SOME_DATA), (b"z", b"", {})):
            if PREFIX + low not in [piece.header.start for piece in pieces]:
                pieces.append(add_piece(folder, header(low, high), data))
        seal(folder, pieces)
    return kept

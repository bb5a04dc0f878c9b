"""The sort, the bbolt writer and the converter, read back with the importer's reader."""

import contextlib
import io
import os
import random
import shutil
import subprocess

import pytest

from kvstore.backup_format import changes, scratch
from kvstore.backup_format.etcd_snapshot import pages, reader, writer
from kvstore.backup_format.etcd_snapshot.contents import Contents
from kvstore.backup_format.etcd_snapshot.from_backup import (
    SORT_BYTES,
    Converter,
    encode_deletes,
    sorted_bucket,
    with_hash,
)
from kvstore.backup_format.etcd_snapshot.writer import Bucket, Database
from kvstore.backup_format.frames import (
    Attributes,
    BackupDamaged,
    LeaseGrant,
    encode_attributes,
    encode_frame,
    encode_leases,
)
from kvstore.backup_format.scratch import Folder, Scratch, ScratchFailed
from kvstore.server.api.etcd import messages as pb
from kvstore.storage.protocol import Record
from tests.backups.backup.pieces import SOME_DATA, frames_of, header, stream_of


@pytest.fixture
def folder(tmp_path):
    yield Folder(tmp_path, 0)
    assert not list(tmp_path.iterdir())


@pytest.fixture
def new_sort(folder):
    with contextlib.ExitStack() as stack:
        yield lambda memory_bytes: stack.enter_context(contextlib.closing(changes.Changes(memory_bytes, folder)))


def opened(database):
    data = b"".join(with_hash(database))
    assert len(data) == database.size + pages.HASH_BYTES
    found = reader.Database(io.BytesIO(data))
    found.digest()
    return found


def read_back(database):
    return {
        name: [(key, leaf.data[start:end]) for leaf in leaves for key, _, start, end in leaf.entries]
        for name, leaves in opened(database).buckets()
    }


def random_database(seed, new_sort, monkeypatch):
    """Values end on and around page boundaries, and small limits give deep trees and many runs."""
    rng = random.Random(seed)
    monkeypatch.setattr(writer, "CHILDREN_MAX", rng.choice((3, 4, writer.CHILDREN_MAX)))
    monkeypatch.setattr(writer, "LEAF_BYTES", rng.choice((100, pages.PAGE_BYTES, writer.LEAF_BYTES)))
    memory_bytes = rng.choice((1, 20_000, 200_000, SORT_BYTES))
    monkeypatch.setattr(changes, "BLOCK_BYTES", rng.choice((1, 5_000, changes.BLOCK_BYTES)))
    filling = pages.PAGE_BYTES - pages.PAGE_HEADER.size - pages.LEAF_ELEMENT.size - pages.REVISION.size
    sizes = [0, 1, 50, *(filling + extra * pages.PAGE_BYTES + step for extra in (0, 1, 8) for step in (-1, 0, 1))]
    expected, buckets = {}, {}
    for name in (b"key", b"lease", b"other"):
        numbers = rng.sample(range(1, 1 << 40), rng.choice((0, 1, 2, 4, 5, 10, 103, 150)))
        pairs = [(pages.REVISION.pack(number, b"_", 0), rng.randbytes(rng.choice(sizes))) for number in numbers]
        entries = new_sort(memory_bytes)
        entries.add((*pair, 0, 0) for pair in pairs)
        expected[name], buckets[name] = sorted(pairs), sorted_bucket(entries)
    return Database({**buckets, b"empty": Bucket.of({})}), {**expected, b"empty": []}


@pytest.mark.parametrize("seed", range(25))
def test_every_entry_is_read_back_in_order(seed, new_sort, monkeypatch):
    database, expected = random_database(seed, new_sort, monkeypatch)
    assert read_back(database) == expected


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("etcdutl"), reason="etcd is not installed")
@pytest.mark.parametrize("seed", range(8))
def test_bbolt_finds_the_file_consistent(seed, new_sort, monkeypatch, tmp_path_factory):
    database, expected = random_database(seed, new_sort, monkeypatch)
    (file := tmp_path_factory.mktemp("written") / "db").write_bytes(b"".join(with_hash(database)))
    status = subprocess.run(["etcdutl", "snapshot", "status", file], capture_output=True, text=True, check=True)
    assert int(status.stdout.split(",")[2]) == sum(map(len, expected.values()))


def test_a_temporary_file_notices_damage_and_gives_way_to_a_filling_disk(folder, monkeypatch):
    with contextlib.closing(Scratch(bytes, folder)) as file:
        file.write(b"value")
        os.ftruncate(file._file.fileno(), 10)
        with pytest.raises(ScratchFailed, match="was changed") as failed:
            list(file)
        assert not failed.value.is_full
        monkeypatch.setattr(scratch, "disk_space", lambda _: (-1, 0))
        for step in (lambda: list(file), lambda: file.write(b"")):
            with pytest.raises(ScratchFailed) as failed:
                step()
            assert failed.value.is_full


def test_whatever_would_expire_gets_a_lease(folder):
    data = {key: Record(b"", 1 << 62, 5, 300) for key in (b"ended", b"leased", b"ttl")}
    first, *rest = (encode_frame(one.kind, one.body) for one in frames_of(stream_of(header(revision=1 << 62), data)))
    extra = [
        encode_leases([LeaseGrant(-7, 60_000, "owner")]),
        encode_attributes(Attributes(ttls_ms=[0, 0, 4_001], leases=[9, -7, 0])),
    ]
    database = Converter(folder).convert([first, *extra, *rest])
    contents = Contents(opened(database))
    found = [change for part in contents.changes() for change in part]
    seconds = dict(zip(contents.leases.ids, contents.leases.seconds, strict=True))
    assert [(key, *numbers, seconds[lease]) for key, *numbers, lease, _, _ in found] == [
        (b"ended", 5, 1 << 62, 300, 1),
        (b"leased", 5, 1 << 62, 300, 60),
        (b"ttl", 5, 1 << 62, 300, 5),
    ]


@pytest.mark.parametrize("deleted", [[], [b"a", b"b"]])
def test_the_last_entry_has_the_current_revision(folder, deleted):
    """etcdutl reports that one. Without the revision's history, a tombstone of no key stands in."""
    buckets = read_back(Converter(folder).convert([stream_of(header(revision=50), SOME_DATA), encode_deletes(deleted)]))
    last = buckets[pages.KEY_BUCKET][len(SOME_DATA) :]
    assert [pb.KeyValue.FromString(value).key for _, value in last] == (deleted or [b""])
    assert {(pages.REVISION.unpack(key[:-1])[0], key[-1:]) for key, _ in last} == {(50, pages.TOMBSTONE)}


@pytest.mark.parametrize(
    "piece",
    [
        [],
        [stream_of(header(), SOME_DATA)[:-1]],
        [encode_frame(one.kind, one.body) for one in frames_of(stream_of(header(), SOME_DATA))[:-1]],
        [
            *(encode_frame(one.kind, one.body) for one in frames_of(stream_of(header(), SOME_DATA))[:2]),
            encode_deletes([b"a"]),
        ],
        [stream_of(header(), SOME_DATA).replace(b"vvv", b"vwv", 1)],
        [stream_of(header(b"k"), SOME_DATA)],
        [stream_of(header(revision=6), SOME_DATA)],
    ],
    ids=["nothing", "cut", "no end", "deletes too early", "damaged", "partial range", "future key"],
)
def test_an_incomplete_or_damaged_piece_gives_no_database(folder, piece):
    with pytest.raises(BackupDamaged):
        Converter(folder).convert(piece)

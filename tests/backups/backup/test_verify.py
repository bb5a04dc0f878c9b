"""A damaged or altered backup fails to verify, and the error names the file."""

import random
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.backup import manifest
from kvstore.backups.backup.files import MANIFEST, open_backup
from kvstore.backups.backup.manifest import Manifest
from kvstore.backups.backup.verify import verify
from kvstore.storage.protocol import Record
from tests.backups.backup.pieces import CLUSTER, NOW_MS, header, tar_of, write_backup, write_piece

DATA = {b"k%03d" % number: Record(b"value %d" % number, number + 1, number + 1, 1) for number in range(40)}
CUTS = (b"k010", b"k020")

GOLDEN = (
    b'{"format":1,"program":"0.1.0","cluster":"c0ffee","begun_ms":1700000000000,"ended_ms":1700000000005,"'
    b'keyspaces":[{"name":"default","number":1,"revision":1000,"records":40,"replication_factor":null}],"s'
    b'ettings":{"rebalance":false},"pieces":[{"file":"piece-000001.kvb","sha256":"a491a4b47ac66b2780cd18c8'
    b'3e9ffa7148c058e3a79cc32e018d507cd7bce165","file_bytes":526,"records":10,"size":440,"header":{"format'
    b'":1,"cluster":"c0ffee","node":"n1","keyspace":1,"keyspace_name":"default","start":"AAAAAQ==","end":"'
    b'AAAAAWswMTA=","shard":2,"version":3,"revision":1000,"index":77,"term":4,"stamp":1700000000000,"taken'
    b'_ms":1700000000000}},{"file":"piece-000002.kvb","sha256":"0f3e36660aa568912509cdc8d507eb117fe25941b1'
    b'f83513ba3c35c7b6dec09a","file_bytes":534,"records":10,"size":450,"header":{"format":1,"cluster":"c0f'
    b'fee","node":"n1","keyspace":1,"keyspace_name":"default","start":"AAAAAWswMTA=","end":"AAAAAWswMjA=",'
    b'"shard":3,"version":3,"revision":1000,"index":77,"term":4,"stamp":1700000000000,"taken_ms":170000000'
    b'0000}},{"file":"piece-000003.kvb","sha256":"4e47aa1294085caf683d09d6f3e46923443ce03270ee1e2da7c755e0'
    b'899d7e8c","file_bytes":829,"records":20,"size":900,"header":{"format":1,"cluster":"c0ffee","node":"n'
    b'1","keyspace":1,"keyspace_name":"default","start":"AAAAAWswMjA=","end":"AAAAAg==","shard":4,"version'
    b'":3,"revision":1000,"index":77,"term":4,"stamp":1700000000000,"taken_ms":1700000000000}}],"checksum"'
    b':"138c2ba8973b15125927222e8884f773333db20cb5992e05989ed3cf48f87839"}'
)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    write_backup(tmp_path, DATA, CUTS)
    return tmp_path


def problems(folder: Path) -> list[str]:
    """Return the problems that verify finds in the directory, and assert that it finds the same in a tar of it."""
    found = verify(open_backup(folder))[1]
    with tempfile.TemporaryDirectory() as room:
        tar_of(folder, Path(room) / "backup")
        assert verify(open_backup(Path(room) / "backup"))[1] == found
    return found


def test_a_sound_one(folder: Path) -> None:
    seen = [0, 0]

    def advance(records: int, size: int) -> None:
        seen[0] += records
        seen[1] += size

    found, complaints = verify(open_backup(folder), advance=advance)
    assert found is not None
    assert complaints == []
    assert (found.records, found.size) == tuple(seen) == (40, found.size)
    assert (found.keyspaces[0].name, found.keyspaces[0].revision, found.settings) == (
        "default",
        1_000,
        {"rebalance": False},
    )
    assert [piece.file for piece in found.pieces] == [f"piece-{number:06}.kvb" for number in (1, 2, 3)]


def test_any_flipped_byte_of_a_piece_names_the_piece(folder: Path) -> None:
    rng = random.Random(2)
    for path in sorted(folder.glob("piece-*")):
        sound = path.read_bytes()
        for place in rng.sample(range(len(sound)), 60):
            damaged = bytearray(sound)
            damaged[place] ^= 1 << rng.randrange(8)
            path.write_bytes(damaged)
            (complaint,) = problems(folder)
            assert complaint.startswith(path.name)
        path.write_bytes(sound)
    assert problems(folder) == []


def _cut(folder: Path) -> None:
    path = folder / "piece-000002.kvb"
    path.write_bytes(path.read_bytes()[:-1])


def _grown(folder: Path) -> None:
    path = folder / "piece-000002.kvb"
    path.write_bytes(path.read_bytes() + b"\0")


def _gone(folder: Path) -> None:
    (folder / "piece-000002.kvb").unlink()


def _other(folder: Path) -> None:
    shutil.copy(folder / "piece-000001.kvb", folder / "piece-000002.kvb")


def _of_another_time(folder: Path) -> None:
    write_piece(folder / "piece-000002.kvb", header(*CUTS, shard=3), {})


@pytest.mark.parametrize("harm", [_cut, _grown, _gone, _other, _of_another_time])
def test_pieces_that_are_not_the_ones(folder: Path, harm: Callable[[Path], None]) -> None:
    harm(folder)
    (complaint,) = problems(folder)
    assert complaint.startswith("piece-000002.kvb")


def test_without_its_manifest_it_is_none(folder: Path) -> None:
    (folder / MANIFEST).rename(folder / (MANIFEST + ".part"))
    assert problems(folder) == ["manifest.json is missing: there is no backup here, or it was never finished"]


def test_a_manifest_that_was_changed(folder: Path) -> None:
    text = (folder / MANIFEST).read_text()
    for old, new in (('"rebalance": false', '"rebalance": true'), ('"revision": 1000', '"revision": 10'), ("}", "")):
        assert old in text
        (folder / MANIFEST).write_text(text.replace(old, new, 1))
        (complaint,) = problems(folder)
        assert complaint.startswith("manifest.json")
    (folder / MANIFEST).write_text(text.replace("\n", "").replace(": ", ":  "))
    assert problems(folder) == [], "spaces are not part of it"


def altered(folder: Path, change: Callable[[Manifest], Manifest]) -> list[str]:
    """Return the problems found in a manifest with a valid checksum but wrong contents, as another tool might write."""
    wrong = change(manifest.read(open_backup(folder)))
    sealed = msgspec.structs.replace(wrong, checksum=manifest.checksum_of(wrong))
    (folder / MANIFEST).write_bytes(manifest.encode(sealed))
    return problems(folder)


def test_a_manifest_without_a_piece_lacks_keys(folder: Path) -> None:
    def drop(found: Manifest) -> Manifest:
        return msgspec.structs.replace(found, pieces=(found.pieces[0], found.pieces[2]))

    complaints = altered(folder, drop)
    assert any(
        "lacks the keys from b'\\x00\\x00\\x00\\x01k010' to b'\\x00\\x00\\x00\\x01k020'" in one for one in complaints
    )


def test_a_manifest_with_a_piece_twice(folder: Path) -> None:
    complaints = altered(folder, lambda found: msgspec.structs.replace(found, pieces=(*found.pieces, found.pieces[0])))
    assert any("does not fit" in one for one in complaints)


def test_a_manifest_that_points_elsewhere(folder: Path) -> None:
    def point(found: Manifest) -> Manifest:
        first = msgspec.structs.replace(found.pieces[0], file="../piece-000001.kvb")
        return msgspec.structs.replace(found, pieces=(first, *found.pieces[1:]))

    assert altered(folder, point) == ["manifest.json names a piece outside of the backup: ../piece-000001.kvb"]


def test_no_manifest_is_made_of_less_than_all(tmp_path: Path) -> None:
    left = write_piece(tmp_path / "piece-000001.kvb", header(b"", b"m"), {})
    right = write_piece(tmp_path / "piece-000002.kvb", header(b"n"), {})
    foreign = write_piece(tmp_path / "piece-000003.kvb", header(b"m", b"n", cluster="other"), {})
    for pieces, why in (([left, right], "lacks the keys"), ([left, right, foreign], "another cluster"), ([], "lacks")):
        with pytest.raises(BackupDamaged, match=why):
            manifest.finished(cluster=CLUSTER, keyspaces={"default": 1}, pieces=pieces, settings={}, ended_ms=NOW_MS)


def test_a_manifest_of_this_format_stays_readable(tmp_path: Path) -> None:
    """Manifests must stay readable indefinitely: a new field needs a default, and must not change the checksum of a
    manifest that lacks it."""
    (tmp_path / MANIFEST).write_bytes(GOLDEN)
    found = manifest.read(open_backup(tmp_path))
    assert (found.cluster, found.begun_ms, found.settings) == (CLUSTER, NOW_MS, {"rebalance": False})
    assert [(one.file, one.records, one.header.shard) for one in found.pieces] == [
        ("piece-000001.kvb", 10, 2),
        ("piece-000002.kvb", 10, 3),
        ("piece-000003.kvb", 20, 4),
    ]
    assert manifest.incomplete(found) == []

"""Backups with TTLs, long keys and history settings."""

import json
import random
from pathlib import Path

import msgspec
import pytest

from kvstore.backup_format.frames import BackupDamaged, Frame, Kind
from kvstore.backup_format.piece import PieceCheck
from kvstore.backups.backup.files import open_backup
from kvstore.backups.backup.manifest import KeyspaceSettings
from kvstore.backups.backup.piece_files import PieceFile
from kvstore.backups.backup.verify import verify
from kvstore.backups.restore.run import RestoreRun
from kvstore.cli.records import encode_line
from kvstore.testing.local_cluster import ThreadedCluster
from tests.backups.backup.pieces import SOME_DATA, frames_of, header, stream_of
from tests.cli.conftest import Kvctl
from tests.cli.transfers import unmarked

DAY_MS = 86_400_000
FRAMES = frames_of(stream_of(header(), SOME_DATA))  # header, blocks of 3, 3 and 1 records, end


@pytest.fixture(scope="module")
def cluster():
    with ThreadedCluster(1) as running:
        yield running


@pytest.fixture
def ctl(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Kvctl(cluster.endpoints[0])


def in_days(lines):
    return [row | {"ttl_ms": round(row.get("ttl_ms", 0) / DAY_MS)} for row in map(json.loads, lines.splitlines())]


@pytest.mark.medium
def test_a_key_that_has_expired_since_the_backup_stays_away(ctl, monkeypatch):
    ctl("keyspaces", "create", "codes")
    for key, ttl in ("short", "1h"), ("long", "3h"):
        ctl("put", key, "1", "--ttl", ttl, "--keyspace", "codes")
    ctl("backup", "codes", "--only", "codes")
    clock = RestoreRun._cluster_clock

    async def two_hours_later(self):
        now_ms = await clock(self)
        return lambda: now_ms() + 7_200_000

    monkeypatch.setattr(RestoreRun, "_cluster_clock", two_hours_later)
    assert "left out 1 key that had expired" in ctl("restore", "codes", "--as", "aged").stderr
    ctl("get", "short", "--keyspace", "aged", exit_code=3)
    assert 3_000 < ctl.json("ttl", "long", "--keyspace", "aged")["ttl"] <= 3_600


def test_ttls_long_keys_and_settings_are_restored(ctl):
    ctl("keyspaces", "create", "long", "--long-keys", "--history-size", "1MiB")
    assert "history: 1h 0m, up to 1.0 MiB" in ctl("keyspaces", "set", "long", "--history", "1h").stdout
    keys = [b"a", *(b"k" * 4_000 + b"%03d" % number for number in range(150)), b"\xff" * 4_096]  # several blocks
    lines = b"".join(encode_line(key, b"v", (number + 1) % 3 * DAY_MS) for number, key in enumerate(keys))
    assert "--long-keys" in ctl("import", "-", "--from-line", "2", stdin=lines, exit_code=1).stderr
    ctl("import", "-", "--keyspace", "long", stdin=lines)
    assert ctl.json("backup", "b.tar", "--only", "long")["expiring"] == lines.count(b"ttl_ms")
    assert "needs long keys" in ctl("restore", "b.tar", "--as", "default", exit_code=1).stderr
    ctl("restore", "b.tar", "--as", "copy")
    assert in_days(unmarked(ctl("export", "-", "--keyspace", "copy").stdout_bytes)) == in_days(lines)
    (row,) = [one for one in ctl.json("keyspaces") if one["name"] == "copy"]
    assert (row["long_keys"], row["history_seconds"], row["history_bytes"]) == (True, 3_600, 1 << 20)
    assert ctl.json("history", "a", "--keyspace", "copy")["changes"] == []


def test_a_restore_resumes_after_an_expiry_but_not_after_a_write(ctl):
    ctl("put", "kept", "1")
    ctl("put", "timed", "1", "--ttl", "1h")
    ctl("backup", "b", "--only", "default")
    restore = ("restore", "b", "--as", "resumed")
    ctl(*restore)
    ctl("delete", "timed", "--keyspace", "resumed")  # raises the revision, as expiry does
    assert "resuming" in ctl(*restore).stderr
    assert ctl.json("ttl", "timed", "--keyspace", "resumed")["ttl"] > 3_000
    ctl("put", "kept", "1", "--keyspace", "resumed")
    assert "not empty" in ctl(*restore, exit_code=1).stderr


def check_with(position, *bodies):
    check = PieceCheck()
    for frame in [*FRAMES[:position], *(Frame(Kind.ATTRIBUTES, body) for body in bodies), *FRAMES[position:]]:
        check.accept(frame)
    return check.info("piece", "", 0)


@pytest.mark.parametrize(
    ("position", "bodies", "message"),
    [
        (1, [{"ttls_ms": [1]}], "3 records but 1 TTLs"),
        (3, [{"ttls_ms": [-1]}], "corrupt"),
        (3, [{"ttls_ms": [1], "future": 1}], "newer kvctl"),
        (3, [{"ttls_ms": [1]}] * 2, "without a block"),
        (4, [{"ttls_ms": [1]}], "without a block"),
    ],
)
def test_bad_attributes_are_refused(position, bodies, message):
    with pytest.raises(BackupDamaged, match=message):
        check_with(position, *map(msgspec.msgpack.encode, bodies))


def test_mutated_attributes_raise_only_backup_damaged():
    rng, body, refused = random.Random(1), msgspec.msgpack.encode({"ttls_ms": [0, 5, DAY_MS]}), 0
    for _ in range(1_000):
        at = rng.randrange(len(body))
        try:
            assert check_with(1, body[:at] + rng.randbytes(rng.randrange(3)) + body[at + 1 :]).expiring <= 3
        except BackupDamaged:
            refused += 1
    assert 0 < refused < 1_000


def test_a_backup_of_format_3_stays_readable():
    files = open_backup(Path(__file__).parent / "format3")
    found, problems = verify(files)
    assert (found.expiring, problems) == (2, [])
    assert found.keyspaces[0].settings == KeyspaceSettings(history_seconds=0, history_bytes=9, long_keys=True)
    assert [row[2] for block in PieceFile(files, found.pieces[0]).blocks() for row in block] == [
        0,
        0,
        0,
        1,
        0,
        DAY_MS,
        0,
    ]

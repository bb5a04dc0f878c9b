"""`kvctl rewind --from`. tests/manual/test_deleted_keys.py uses an archive that a follower wrote."""

import time

import pytest

from kvstore.backups.backup.encryption import Keys
from kvstore.backups.backup.location import open_store
from kvstore.backups.backup.store import EncryptedStore
from kvstore.base.times import format_ms
from tests.backups.archive.handmade import Handmade
from tests.backups.archive.s3_server import s3_server, s3_url  # noqa: F401
from tests.cli.rewinds import contents, keyspace  # noqa: F401

HOUR_MS = 3_600_000


@pytest.fixture
def space(keyspace):  # noqa: F811
    return keyspace()


def archived(space, store):
    """Two cuts of an earlier keyspace with this name, and their times."""
    first = int(time.time() * 1_000) - 2 * HOUR_MS
    series = Handmade(store).keyspace(space.name, number=9_999)
    series.add({b"a/gone": b"1", b"a/kept": b"1", b"b/outside": b"1"}, time_ms=first, bounds=[b"a/h"])
    lifetimes = {b"a/long": (b"2", 3 * HOUR_MS, 0), b"a/short": (b"2", HOUR_MS, 0), b"a/lock": (b"2", 0, 7)}
    series.add({b"a/gone": None, **lifetimes}, time_ms=first + 30_000)
    return series, first, first + 30_000


def test_an_encrypted_archive_of_a_recreated_keyspace(space, tmp_path):
    (tmp_path / "key").write_text("ab" * 32)
    url, key = str(tmp_path / "archive"), str(tmp_path / "key")
    _, first, second = archived(space, EncryptedStore(open_store(url), Keys.load(key)))
    space.kv.put_many({"a/kept": "1", "a/new": "1"})
    options = "--from", url, "--yes", "--encryption-key-file", key
    assert "--encryption-key-file" in space.rewind(format_ms(second), *options[:3], exit_code=1).stderr

    result = space.rewind(format_ms(second + 5_000), *options)
    assert f"rewound to {format_ms(second)}: 1 revived, 0 overwritten, 1 deleted" in result.stdout
    assert "skip 1 key whose TTL" in result.stdout and "skip 1 key with a lease" in result.stdout
    assert "deleted and created again" in result.stderr and "archived only until" in result.stderr
    assert contents(space.kv) == {b"a/kept": b"1", b"a/long": b"2"}
    assert 3_000 < space.kv.ttl("a/long") < 3_700
    assert "nothing to rewind" in space.rewind(format_ms(second), *options).stdout

    assert space.json(format_ms(second - 1), *options)["to"] == format_ms(first)
    assert contents(space.kv) == {b"a/gone": b"1", b"a/kept": b"1"}


def test_an_archive_that_cannot_answer_changes_nothing(space, tmp_path):
    url = tmp_path / "archive"
    series, first, second = archived(space, open_store(str(url)))
    space.kv.put("a/new", "1")

    def error(time_ms, source=url, exit_code=1):
        return space.rewind(format_ms(time_ms), "--from", str(source), "--yes", exit_code=exit_code).stderr

    assert f"the nearest --to is {format_ms(first)}" in error(first - 1)
    assert f"the nearest --to is {format_ms(second)}" in error(second + HOUR_MS)
    assert f"archived only until {format_ms(second)} (hint: the nearest" in error(second + 40_000)
    series.add({b"a/new": b"1"}, time_ms=second + HOUR_MS, unseen_from_ms=second)
    assert f"until {format_ms(second)} (hint: the nearest --to is {format_ms(second)})" in error(second + 40_000)
    assert "there is no archive" in error(second, tmp_path / "missing", exit_code=3)
    last_read = url / series.cuts[0].pieces[-1].file
    last_read.write_bytes(last_read.read_bytes()[:-1])
    assert "DAMAGED" in error(second)
    assert contents(space.kv) == {b"a/new": b"1"}


@pytest.mark.slow
def test_an_archive_in_a_bucket(space, s3_url):  # noqa: F811
    _, first, _ = archived(space, open_store(s3_url))
    assert space.json(format_ms(first), "--from", s3_url, "--yes")["revived"] == 2


def test_a_key_that_the_keyspace_cannot_hold_fails_alone(space, tmp_path):
    cut = (
        Handmade(open_store(str(tmp_path)))
        .keyspace(space.name)
        .add({b"a/" + b"k" * 600: b"1", b"a/large": bytes(2 << 20), b"a/small": b"1"})
    )
    result = space.rewind(format_ms(cut.time_ms), "--from", str(tmp_path), "--yes", exit_code=4)
    assert "skipped a/kkk" in result.stderr and "skipped a/large" in result.stderr
    assert contents(space.kv) == {b"a/small": b"1"}

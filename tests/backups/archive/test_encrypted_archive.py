"""An encrypted archive through kvctl, from the first cut to a restore after a change of keys."""

import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvstore.backups.archive.catalog import Archive, NotRestorable
from kvstore.backups.backup.encryption import MAGIC, Keys
from kvstore.backups.backup.location import open_store
from kvstore.backups.backup.store import EncryptedStore, put
from kvstore.cli.backups import archive_rekey
from kvstore.testing.local_cluster import ThreadedCluster
from kvstore.testing.polling import eventually
from tests.backups.archive.s3_server import s3_server, s3_url  # noqa: F401
from tests.backups.archive.samples import build
from tests.backups.backup.programs import MAIN
from tests.cli.conftest import Kvctl

OLD, NEW = b"o" * 32, b"n" * 32


@pytest.fixture(autouse=True)
def key_files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, keys in {"old": [OLD], "new": [NEW], "both": [NEW, OLD], "reversed": [OLD, NEW]}.items():
        Path(name).write_text("\n".join(one.hex() for one in keys))


def key(file):
    return ("--encryption-key-file", file) if file else ()


@contextmanager
def follower(ctl, url, file):
    """Yields a function that waits until the newest chain has a piece with that many records. Ends with a kill."""
    archive = Archive(EncryptedStore(open_store(url), Keys.load(file)))
    command = ["--endpoints", ctl.endpoints, "archive", "follow", url, "--interval", "1", *key(file)]

    def has_piece(records):
        assert process.poll() is None, Path("log").read_text()
        try:
            return any(piece.records == records for cut in archive.resolve("default") for piece in cut.pieces)
        except NotRestorable:
            return False

    with open("log", "wb") as log, subprocess.Popen([sys.executable, "-c", MAIN, *command], stderr=log) as process:
        try:
            yield lambda records: eventually(lambda: has_piece(records), what=f"a piece has {records} records")
        finally:
            process.kill()


def stored(url):
    store = open_store(url)
    return {name: b"".join(store.read(name)) for name in store.list()}


@pytest.mark.slow
@pytest.mark.parametrize("place", ["directory", "s3"])
def test_follow_rotate_and_restore(place, request):
    url = request.getfixturevalue("s3_url") if place == "s3" else "archive"
    with ThreadedCluster(1) as cluster, cluster.sync_client(timeout=30) as kv:
        ctl = Kvctl(cluster.endpoints[0])
        kv.put_many({f"secret-{number}": "secret" for number in range(5)})
        with follower(ctl, url, "old") as wait_for_piece:
            wait_for_piece(5)
            kv.put_many({"secret-0": "changed", "secret-5": "added"})
            wait_for_piece(2)
            assert "restart the follower" in ctl.error("archive", "rekey", url, *key("both"), exit_code=1)
        ctl("archive", "verify", url, *key("old"))
        before = stored(url)
        assert all(data.startswith(MAGIC) and b"secret" not in name.encode() + data for name, data in before.items())
        for file, code in (("", "KEY_MISSING"), ("new", "WRONG_KEY")):
            for command in (*(("archive", one) for one in ("follow", "list", "verify", "prune")), ("restore",)):
                assert code in ctl(*command, url, *key(file), exit_code=1).stderr, command
        assert stored(url) == before

        with follower(ctl, url, "both") as wait_for_piece:
            kv.put_many({f"secret-{number}": "rotated" for number in (1, 2, 3)})
            wait_for_piece(3)
            assert "WRONG_KEY" in ctl("archive", "verify", url, *key("new"), exit_code=1).stderr
            store = open_store(url)  # the follower replaces its idle records, but no other file
            eventually(lambda: before.keys().isdisjoint(store.list("idle/")), what="the old idle records are deleted")
            outdated = [name for name in before if not name.startswith("idle/")]
            assert ctl.json("archive", "rekey", url, *key("both"))["changed"] == len(outdated) > 0
            kv.delete("secret-4")
            wait_for_piece(1)
        assert "default" in ctl("archive", "list", url, *key("new")).stdout
        verified = ctl.json("archive", "verify", url, *key("new"))
        assert (verified["sound"], verified["gaps"]) == (True, 0)
        ctl("restore", url, "--only", "default", "--as", "copy", *key("new"))
        assert ctl("export", "-", "--keyspace", "copy").stdout == ctl("export", "-").stdout


@pytest.mark.slow
def test_a_cut_on_request_keeps_to_the_key_that_the_archive_uses(monkeypatch):
    monkeypatch.setattr("kvstore.backups.archive.location.SILENCE_MS_MAX", 0)  # no follower runs
    with ThreadedCluster(1) as cluster:
        ctl = Kvctl(cluster.endpoints[0])
        ctl("archive", "cut", "archive", *key("old"))
        for given, used in (("both", "old"), ("reversed", "new")):
            ctl("put", "k", given)
            ctl("archive", "cut", "archive", *key(given))
            ctl("archive", "verify", "archive", *key(used))
            ctl("archive", "rekey", "archive", *key("both"))


def test_a_file_that_needs_another_key_does_not_hide_damage():
    ctl, backend = Kvctl("127.0.0.1:1"), open_store("archive")
    build(old := EncryptedStore(backend, Keys([OLD])))
    rotated, lost = backend.list("pieces/")[:2]
    contents = b"".join(old.read(rotated))
    backend.delete(rotated)
    put(EncryptedStore(backend, Keys([NEW])), rotated, contents)
    assert "WRONG_KEY" in ctl("archive", "verify", "archive", *key("old"), exit_code=1).stderr
    backend.delete(lost)
    error = ctl("archive", "verify", "archive", *key("old"), exit_code=1).stderr
    assert all(part in error for part in ("DAMAGED", lost, "1 file needed another key")), error


def test_rekey_fails_while_any_file_is_away(monkeypatch):
    monkeypatch.setattr("kvstore.backups.archive.location.SILENCE_MS_MAX", 0)  # no follower runs
    ctl = Kvctl("127.0.0.1:1")
    for away in ("pieces", "cuts", "pieces/*", "pieces/*/*", "cuts/*/*"):
        shutil.rmtree("archive", ignore_errors=True)
        build(EncryptedStore(open_store("archive"), Keys([OLD])))
        path = min(Path("archive").glob(away))
        path.rename("away")
        ctl("archive", "rekey", "archive", *key("both"), exit_code=(3 if away == "cuts" else 1))
        Path("away").rename(path)
        ctl("archive", "rekey", "archive", *key("both"))
        ctl("archive", "verify", "archive", *key("new"))


def test_rekey_leaves_a_nested_archive_alone_and_says_so(monkeypatch):
    monkeypatch.setattr("kvstore.backups.archive.location.SILENCE_MS_MAX", 0)
    ctl = Kvctl("127.0.0.1:1")
    for url in ("archive", "archive/staging"):
        build(EncryptedStore(open_store(url), Keys([OLD])))
    assert "no part of the archive; the first is staging/" in ctl("archive", "rekey", "archive", *key("both")).stderr
    ctl("archive", "verify", "archive/staging", *key("old"))


def test_rekey_fails_while_any_file_needs_another_key(monkeypatch):
    ctl, backend, convert = Kvctl("127.0.0.1:1"), open_store("archive"), archive_rekey.rekey_file
    assert "no archive" in ctl.error("archive", "rekey", "archive", *key("both"), exit_code=1)
    put(backend, "Thumbs.db", b"not encrypted")
    assert "NOT_ENCRYPTED" in ctl.error("archive", "rekey", "archive", *key("both"), exit_code=1)
    put(EncryptedStore(backend, Keys([NEW])), f"pruned/cluster/{2:012}", b"")
    put(EncryptedStore(backend, Keys([b"x" * 32])), third := f"pruned/cluster/{1:012}", b"1")
    put(EncryptedStore(backend, Keys([OLD])), "b", b"2")
    assert "WRONG_KEY: 1 file of 4" in ctl("archive", "rekey", "archive", *key("both"), exit_code=1).stderr
    assert list(EncryptedStore(backend, Keys([NEW])).read("b")) == [b"2"]

    def beside_an_old_follower(*arguments):
        put(EncryptedStore(backend, Keys([OLD])), "c", b"3")
        return convert(*arguments)

    backend.delete(third)
    monkeypatch.setattr(archive_rekey, "rekey_file", beside_an_old_follower)
    assert "restart the follower" in ctl.error("archive", "rekey", "archive", *key("both"), exit_code=1)

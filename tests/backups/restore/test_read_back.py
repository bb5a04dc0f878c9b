"""A restore reads each keyspace back, so it notices what changed the keyspace meanwhile."""

import asyncio
import json

import pytest

from kvstore.backups.restore.records import KeyspaceRestore
from kvstore.client import SyncClient
from kvstore.testing.local_cluster import ThreadedCluster
from tests.cli.conftest import Kvctl


@pytest.fixture
def ctl(tmp_path, monkeypatch):
    """The backup `monday` has the keys a to e, of which d and e expire. `tuesday` has changed b and added z."""
    monkeypatch.chdir(tmp_path)
    with ThreadedCluster(1) as cluster, SyncClient(cluster.endpoints) as kv:
        ctl = Kvctl(cluster.endpoints[0])
        kv.put_many([(key, "old") for key in "abc"])
        kv.put("d", "old", ttl=600)
        kv.put("e", "old", lease=kv.grant_lease(600))
        ctl("backup", "monday", "--only", "default")
        kv.put_many([("b", "new"), ("z", "new")])
        ctl("backup", "tuesday", "--only", "default")
        yield ctl


def meanwhile(monkeypatch, action, *, before=False):
    """Run `action` once, in a thread, before or after the next restore sends its records."""
    write = KeyspaceRestore.write

    async def disturbed(self, advance):
        monkeypatch.setattr(KeyspaceRestore, "write", write)
        if not before:
            await write(self, advance)
        await asyncio.to_thread(action)
        if before:
            await write(self, advance)

    monkeypatch.setattr(KeyspaceRestore, "write", disturbed)


def in_copy(ctl, change):
    """An operator opens the keyspace too early, and a client changes it."""

    def action():
        ctl("keyspaces", "end-restore", "copy")
        with SyncClient(ctl.endpoints, keyspace="copy") as kv:
            change(kv)

    return action


def is_marked(ctl):
    return next(row for row in ctl.json("keyspaces") if row["name"] == "copy").get("restoring", False)


@pytest.mark.parametrize("keys", ["a", "b", "c", "abcde"])
def test_deleted_keys_fail_the_restore(ctl, monkeypatch, keys):
    meanwhile(monkeypatch, in_copy(ctl, lambda kv: [kv.delete(key) for key in keys]))
    said = ctl.error("restore", "monday", "--as", "copy", exit_code=1)
    assert f"INCOMPLETE: keyspace copy lacks {len(keys[:3])} key" in said and f"'{keys[0]}'" in said
    assert is_marked(ctl)


def test_a_keyspace_that_was_created_again_fails_the_restore(ctl, monkeypatch):
    meanwhile(monkeypatch, lambda: (ctl("keyspaces", "delete", "copy", "--yes"), ctl("keyspaces", "create", "copy")))
    failed = ctl("restore", "monday", "--as", "copy", "-o", "json", exit_code=1)
    assert json.loads(failed.stderr)["differences"] == {"copy": {"missing": 3}}
    assert is_marked(ctl)
    ctl("restore", "monday", "--as", "copy")
    assert not is_marked(ctl)


def test_two_backups_in_one_keyspace_are_not_both_reported_as_restored(ctl, monkeypatch):
    meanwhile(monkeypatch, lambda: ctl("restore", "tuesday", "--as", "copy"), before=True)
    said = ctl.error("restore", "monday", "--as", "copy", exit_code=1)
    assert "keyspace copy has 2 keys from elsewhere (the first is 'b')" in said
    assert is_marked(ctl)


def test_expired_keys_are_not_missed(ctl, monkeypatch):
    def expire(kv):
        with kv.watch(prefix="d") as events:
            kv.set_ttl("d", 0.001)
            next(iter(events))
        kv.revoke_lease(kv.leases()[0].id)

    meanwhile(monkeypatch, in_copy(ctl, expire))
    assert "warning" not in ctl("restore", "monday", "--as", "copy").stderr
    assert [row["key"] for row in ctl.json("scan", "--keyspace", "copy")["items"]] == list("abc")
    assert not is_marked(ctl)


def test_writes_of_clients_fail_the_restore(ctl, monkeypatch):
    meanwhile(monkeypatch, in_copy(ctl, lambda kv: kv.put_many([(b"\x1b\xff", "v"), ("c", "v"), ("e", "v")])))
    said = ctl.error("restore", "monday", "--as", "copy", exit_code=1)
    assert "has 3 keys from elsewhere (the first is '\\x1b\\xff')" in said
    assert is_marked(ctl)

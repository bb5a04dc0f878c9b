"""A restore of an earlier time revives no access that the archive knows to be withdrawn."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from kvstore.backups.archive import cuts
from kvstore.backups.archive.histories import history_at
from kvstore.backups.archive.view import ArchiveView
from kvstore.backups.restore.revocations import as_of, unrevoked
from kvstore.base.policy_document import CredentialEntry, GrantEntry, PolicyDocument
from kvstore.server.meta.policy import hash_token
from kvstore.testing import ThreadedCluster
from tests.backups.archive import samples
from tests.backups.archive.handmade import STEP_MS, Handmade
from tests.backups.archive.samples import at
from tests.backups.backup.pieces import NOW_MS
from tests.cli.conftest import Kvctl

made = samples.made
offline = samples.offline

ROOT = "r" * 32
SHOP, LOGS = GrantEntry("shop", "read"), GrantEntry("logs", "write")


def credential(name, token="", **fields):
    return CredentialEntry(name, **{"grants": (SHOP,), "token_hash": hash_token(token or name).hex(), **fields})


APP = credential("app", grants=(SHOP, LOGS))


@pytest.mark.parametrize(
    ("newest", "deleted", "restored"),
    [
        ([credential("later")], (), []),
        ([replace(APP, expires_ms=5)], (), [replace(APP, expires_ms=5)]),
        ([replace(APP, grants=(LOGS,))], (), [replace(APP, grants=(LOGS,))]),
        ([replace(APP, grants=(LOGS,))], ("shop",), [APP]),
        ([credential("app", "new", created_ms=9)], ("logs",), [credential("app", "new", created_ms=9)]),
    ],
)
def test_what_remains_of_a_credential(newest, deleted, restored):
    assert list(as_of([APP], newest, deleted)) == restored


def with_changes(made):
    made.set_cluster(NOW_MS + 1, policy=PolicyDocument(tuple(map(credential, ("kept", "revoked", "rotated")))))
    made.keyspace().add({b"k": b"v"})
    made.set_cluster(NOW_MS + 2 * STEP_MS, policy=PolicyDocument((credential("kept"), credential("rotated", "new"))))


@pytest.mark.medium
def test_revoked_and_rotated_tokens_stay_invalid(made, monkeypatch):
    with_changes(made)
    made.set_cluster(NOW_MS + 3 * STEP_MS, only=("shop",))  # has no credentials, and revokes none
    with ThreadedCluster(1, root_tokens=(ROOT,)) as cluster:
        ctl, works = Kvctl(cluster.endpoints[0]), []
        monkeypatch.setenv("KVCTL_TOKEN", ROOT)
        assert "revoked later: revoked" in ctl("restore", "arc", "--at", at(1)).stderr
        for token in "kept", "revoked", "rotated", "new":
            monkeypatch.setenv("KVCTL_TOKEN", token)
            works += [token] * (ctl("get", "k", "--keyspace", "shop", exit_code=None).exit_code == 0)
    assert works == ["kept", "new"]


def test_unreadable_revocations_stop_the_restore(made, offline):
    with_changes(made)
    made.set_cluster(NOW_MS + 3 * STEP_MS)
    Path("arc", cuts.cut_name(cuts.CLUSTER, 4)).write_bytes(b"{")
    assert "newest revocations cannot be read" in offline.error("restore", "arc", "--at", at(1), exit_code=1)


def test_revocations_in_the_history_that_continues_a_closed_one(made):
    made.set_cluster(NOW_MS + 1, policy=PolicyDocument((APP, credential("kept"))), successor="next")
    Handmade(history_at(made.store, "next"), "a2", policy=PolicyDocument((credential("kept"),)))
    assert unrevoked(made.store, ArchiveView(made.store), made.manifests[-1]) == (credential("kept"),)

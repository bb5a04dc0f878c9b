"""A site whose disk is full can still be left."""

import pytest

from kvstore.storage.disk_watch import DiskWatch, disk_space
from kvstore.testing.polling import eventually
from tests.backups.standby.sites import site  # noqa: F401

pytestmark = pytest.mark.slow


def test_a_site_with_a_full_disk_is_demoted_and_loses_nothing(site, monkeypatch):  # noqa: F811
    full = []

    def space(path):
        return (0, 100 << 30) if any(map(path.is_relative_to, full)) else disk_space(path)

    monkeypatch.setattr("kvstore.node.node.disk_space", space)
    monkeypatch.setitem(DiskWatch.__init__.__kwdefaults__, "space", space)
    old, new = site("a"), site("b")
    old.cut()
    new.standby_follow()
    new.await_role("standby")
    old("put", "key", "last")
    full.append(old.cluster.folder)
    eventually(lambda: old.cluster._cluster.nodes["n1"].multiraft.environment.disk_full)
    old.demote()
    assert old.status()["role"] == "demoted"
    assert new.promote()["complete"]
    assert new("get", "key").stdout.strip() == "last"

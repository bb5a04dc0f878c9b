"""Backups move between 0.2 and this version in both directions, also during an upgrade."""

import pytest

from kvstore.testing import LocalCluster
from kvstore.testing.process_cluster import ProcessCluster
from tests.backup.programs import kvctl
from tests.upgrade.clusters import led_by, replace_program
from tests.upgrade.programs import RELEASE_0_2, program_of


@pytest.mark.slow
async def test_backups_are_compatible_with_0_2(tmp_path, monkeypatch):
    program = program_of(RELEASE_0_2)
    old, new = str(tmp_path / "old.tar"), str(tmp_path / "new")
    cluster = ProcessCluster(tmp_path, 2)
    for node in cluster.nodes.values():
        node.surroundings = program
    async with cluster, cluster.client() as kv:
        await kv.put("k", "v")
        await kvctl(cluster.endpoints, "backup", new)
        assert (await kvctl(cluster.endpoints, "backup", new + ".tar", "--only", "default"))["records"] == 1
        with monkeypatch.context() as released:
            for name, value in program.items():
                released.setenv(name, value)
            assert "credentials" not in await kvctl(cluster.endpoints, "backup", old)
            assert (await kvctl(cluster.endpoints, "backup", "verify", new))["records"] == 1
        await cluster.keep_leaders()
        await replace_program(cluster, "n1", {})
        for leader in cluster.nodes:
            await led_by(cluster, leader, 1)
            assert (await kvctl(cluster.endpoints[:1], "backup", new + leader))["records"] == 1
    async with LocalCluster(1) as target, target.client() as kv:
        await kvctl(target.endpoints, "restore", old)
        assert await kv.get("k") == b"v"

"""An etcd keyspace's limits beside nodes and a kvctl of 0.5."""

import asyncio
import os
import subprocess
import sys

import pytest

from kvstore.testing.polling import until
from tests.backup.programs import MAIN
from tests.upgrade.clusters import led_by, released_cluster, replace_program, risen
from tests.upgrade.programs import RELEASE_0_5


@pytest.mark.slow
async def test_the_limits_wait_for_the_last_node_and_an_older_kvctl_never_drops_them(tmp_path):
    cluster, old = released_cluster(tmp_path, 2, RELEASE_0_5)

    async def kvctl(program, *arguments):
        """The exit code and the output, through n1."""
        command = [sys.executable, "-c", MAIN, "--endpoints", cluster.endpoints[0], *map(str, arguments)]
        options = {"env": os.environ | program, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        done = await asyncio.to_thread(subprocess.run, command, timeout=120, **options)
        return done.returncode, done.stdout

    async with cluster:
        await until(lambda: risen(cluster, "0.5.0"))
        await cluster.keep_leaders()
        await replace_program(cluster, "n1", {})
        await led_by(cluster, "n2", 1)
        assert (await kvctl({}, "keyspaces", "create", "e", "--kind", "etcd"))[0] == 0
        code, said = await kvctl({}, "keyspaces", "set", "e", "--max-txn-ops", 1_024)
        assert (code != 0, "requires 0.6.0" in said) == (True, True), said
        await replace_program(cluster, "n2", {})
        await until(lambda: risen(cluster))
        assert (await kvctl({}, "keyspaces", "set", "e", "--max-txn-ops", 1_024))[0] == 0
        assert (await kvctl(old, "keyspaces", "set", "e", "--quota", "1GiB"))[0] == 0
        assert "1,024 operations" in (await kvctl({}, "keyspaces"))[1]
        code, said = await kvctl(old, "backup", tmp_path / "refused")
        assert (code != 0, "max_txn_ops" in said) == (True, True), said
        assert (await kvctl({}, "keyspaces", "set", "e", "--max-txn-ops", 128))[0] == 0
        assert (await kvctl(old, "backup", tmp_path / "taken"))[0] == 0

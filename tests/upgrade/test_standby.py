"""A standby beside an active site that is upgraded from 0.5."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.testing.polling import until
from tests.backup.programs import MAIN
from tests.standby.sites import site  # noqa: F401 - a fixture
from tests.upgrade.clusters import released_cluster, replace_program, risen
from tests.upgrade.programs import RELEASE_0_5


def archive_files():
    return {path: path.read_bytes() for path in Path("arc").rglob("*") if path.is_file()}


@pytest.mark.slow
async def test_a_standby_follows_0_5_and_a_switch_waits_for_the_last_node(tmp_path, site):  # noqa: F811
    cluster, old = released_cluster(tmp_path, 2, RELEASE_0_5)
    standby = await asyncio.to_thread(site, "standby")

    async def kvctl(program, arguments, exit_code=0):
        command = [sys.executable, "-c", MAIN, "--endpoints", cluster.endpoints[0], *arguments.split()]
        options = {"env": os.environ | program, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        done = await asyncio.to_thread(subprocess.run, command, timeout=120, **options)
        assert done.returncode == exit_code, done.stdout
        return done.stdout

    async def is_promotable():
        return (await asyncio.to_thread(standby.status))["promotable"]

    async with cluster:
        await until(lambda: risen(cluster, "0.5.0"))
        await kvctl(old, "put released 1")
        await kvctl(old, "archive cut arc")
        standby.standby_follow()
        await until(is_promotable, seconds=60)

        await replace_program(cluster, "n1", {})
        assert "0.6.0" in await kvctl({}, "standby demote arc", 1)
        await kvctl(old, "put mixed 2")
        await kvctl(old, "archive cut arc")

        await replace_program(cluster, "n2", {})
        await until(lambda: risen(cluster))
        await kvctl(old, "put upgraded 3")
        await kvctl({}, "standby demote arc")
        assert (await asyncio.to_thread(standby.promote))["complete"]
        assert (await asyncio.to_thread(standby.contents))["default"].keys() == {b"released", b"mixed", b"upgraded"}

        before = archive_files()
        await kvctl(old, "put refused 4 --timeout 2", 1)
        await kvctl(old, "archive cut arc", 1)
        assert archive_files() == before

"""A standby of this release follows an active site of the previous one, and takes over during that site's upgrade."""

import asyncio

import pytest

from kvstore.testing.polling import until
from tests.standby.sites import site  # noqa: F401 - a fixture
from tests.upgrade.clusters import kvctl, released_cluster, replace_program, settled
from tests.upgrade.programs import PREVIOUS


@pytest.mark.slow
async def test_a_switch_during_the_upgrade_keeps_every_write(tmp_path, site):  # noqa: F811
    cluster, old = released_cluster(tmp_path, 2, PREVIOUS)
    standby = await asyncio.to_thread(site, "standby")

    async def is_promotable():
        return (await asyncio.to_thread(standby.status))["promotable"]

    async with cluster:
        await settled(cluster, PREVIOUS)
        await kvctl(cluster, old, "put", "released", "1")
        await kvctl(cluster, old, "archive", "cut", "arc")
        standby.standby_follow()
        await until(is_promotable, seconds=60)

        await replace_program(cluster, "n1", {})
        await kvctl(cluster, old, "put", "mixed", "2")
        await kvctl(cluster, {}, "standby", "demote", "arc")
        assert (await asyncio.to_thread(standby.promote))["complete"]
        assert (await asyncio.to_thread(standby.contents))["default"].keys() == {b"released", b"mixed"}
        for name in cluster.nodes:
            assert (await cluster.ask(name, "GET", "/v1/standby"))["role"] != "active"

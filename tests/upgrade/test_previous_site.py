"""Sites of this release and of the previous one share an archive, and switch during and after their upgrade."""

import asyncio
import json
import subprocess
import sys
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from kvstore.testing.polling import until
from tests.backups.backup.programs import MAIN
from tests.backups.standby.sites import INTERVAL, end, site  # noqa: F401 - a fixture
from tests.upgrade.clusters import kvctl, kvctl_environment, released_cluster, replace_program, risen, settled
from tests.upgrade.programs import PREVIOUS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(500)]


class ReleasedSite:
    """One node, `standby follow --and-archive` and kvctl, all of the previous release until `upgrade`."""

    def __init__(self, folder):
        folder.mkdir()
        self.cluster, self.program = released_cluster(folder, 1, PREVIOUS)
        self.log = folder / "service.log"
        self._service = None

    async def __aenter__(self):
        await self.cluster.__aenter__()
        return self

    async def __aexit__(self, *error):
        if self._service:
            end(self._service)
            print(self.log, self.log.read_text(), sep="\n")  # shown if the test failed
        await self.cluster.__aexit__(*error)

    async def __call__(self, *arguments):
        return await kvctl(self.cluster, self.program, *arguments)

    def start_service(self):
        """The log is only this process's."""
        command = [sys.executable, "-c", MAIN, "standby", "follow", "arc", "--and-archive", "--interval", INTERVAL]
        with self.log.open("wb") as log:
            self._service = subprocess.Popen(command, env=kvctl_environment(self.cluster, self.program), stderr=log)

    async def upgrade(self):
        """In the order of `kvstore install`."""
        await replace_program(self.cluster, "n1", {})
        await until(lambda: risen(self.cluster), seconds=60)
        assert self._service.poll() is None
        self._service.terminate()
        assert await asyncio.to_thread(self._service.wait, 60) == 0
        self.program = {}
        self.start_service()

    async def status(self):
        return await self.cluster.ask("n1", "GET", "/v1/standby")

    async def await_status(self, **wanted):
        async def has_it():
            return wanted.items() <= (await self.status()).items()

        await until(has_it, seconds=90)

    async def records(self):
        async with self.cluster.client() as kv:
            return {one.key: (one.value, one.mod_revision) async for one in kv.scan()}

    async def write(self, key, standby):
        """Until the services have carried it to the standby."""
        async with self.cluster.client() as kv:
            revision = await kv.put(key, "1")

        async def has_arrived():
            rows = (await standby.status())["keyspaces"]
            return any(row["state"] == "whole" and row["cut"]["revision"] >= revision for row in rows)

        await until(has_arrived, seconds=90)

    async def switch_to(self, standby, key):
        await standby.await_status(role="standby", promotable=True)
        if not standby.program:
            await standby("standby", "promote", "arc", "--check")
        await self("put", key, "1")
        written = await self.records()
        await self("standby", "demote", "arc")
        await standby("standby", "promote", "arc")
        assert await standby.records() == written


@pytest.fixture
async def pair(tmp_path, monkeypatch):
    """The active site and its standby, after a switch that the previous release has made."""
    monkeypatch.chdir(tmp_path)
    async with AsyncExitStack() as stack:
        first, second = [await stack.enter_async_context(ReleasedSite(tmp_path / name)) for name in "ab"]
        for one in (first, second):
            await settled(one.cluster, PREVIOUS)
        await first("put", "first", "1")
        await first("archive", "cut", "arc")
        first.start_service()
        second.start_service()
        await first.switch_to(second, "before the first switch")
        await second.write("after the first switch", first)
        yield second, first


def bases():
    """Those that were read from a cluster."""
    return {path for path in Path("arc").rglob("cuts/*/*.json") if json.loads(path.read_text()).get("kind") == "base"}


async def test_a_pair_is_upgraded_without_a_base_or_a_load_and_then_switches_and_back(pair):
    active, standby = pair
    before = bases()
    await standby.upgrade()
    await active.write("to the upgraded standby", standby)
    await active.upgrade()
    await active.write("from the upgraded site", standby)
    assert before
    assert bases() == before
    assert "applied cut" in standby.log.read_text()
    assert "loading cut" not in standby.log.read_text()

    await standby.await_status(promotable=True)
    await active.await_status(paired=(await standby.status())["following"]["archive"], closed=False)
    await active.switch_to(standby, "before the second switch")
    await standby.switch_to(active, "before the third switch")
    await active.write("after the third switch", standby)
    written = await active.records()
    assert len(written) == 8
    await standby("standby", "promote", "arc", "--failover")  # only this shows what a standby holds
    assert await standby.records() == written
    await standby("archive", "verify", "arc")


async def test_a_failover_to_the_upgraded_standby_fences_a_site_of_the_previous_release(pair):
    old, new = pair
    await new.upgrade()
    await old.write("to the upgraded standby", new)
    written = await old.records()
    await new("standby", "promote", "arc", "--failover")
    assert await new.records() == written
    await old.await_status(role="fenced")

    async def is_unready():  # a node of that release can show the new role before it acts on it
        return await old.cluster.get("n1", "/readyz?active=true") is None

    await until(is_unready, seconds=10)

    await old.upgrade()
    await old("standby", "demote", "arc")
    await new.switch_to(old, "after the failover")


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

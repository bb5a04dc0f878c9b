"""`kvctl doctor` checks the runs of many keyspaces, and says which it has not read."""

import asyncio
import json
from collections import Counter

import pytest

from kvstore.base.errors import Unavailable
from kvstore.cli.diagnosis import backlogs
from kvstore.cli.diagnosis.doctor import diagnose
from kvstore.cli.diagnosis.evidence import REMARK, WARNING
from kvstore.runs.backlog import Backlog
from kvstore.runs.keys import PAUSED_INDEXED
from kvstore.runs.transitions import new_run
from kvstore.server.meta.policy import Grant
from tests.cli.conftest import Kvctl
from tests.cli.doctor import evidence, row
from tests.server.service.secured import CREDENTIALS, credential, secured, token
from tests.workflows.simulated import simulated
from tests.workflows.stored_runs import store


class Observed:
    """A keyspace that counts its reads. They fail with `fault`, or never end if that is "silent"."""

    def __init__(self, kv, fault=None):
        self._kv, self._fault, self.reads = kv, fault, 0

    def __getattr__(self, name):
        return getattr(self._kv, name)

    async def scan_page(self, **bounds):
        self.reads += 1
        if self._fault == "silent":
            await asyncio.Event().wait()
        if self._fault:
            raise self._fault
        return await self._kv.scan_page(**bounds)


@pytest.mark.medium
@simulated
async def test_keyspaces_that_cannot_be_read_stop_no_other(cluster, kv, runs):
    idle = await kv.create_keyspace("idle")
    await idle.put(PAUSED_INDEXED, b"")
    await store(kv, "1", "broken", 0, paused=True)
    lost = {f"lost-{number}": Observed(kv, "silent") for number in range(200)}
    stores = lost | {"slow": Observed(kv, "silent"), "failing": Observed(kv, Unavailable("no leader"))}
    stores |= {"idle": Observed(idle), "busy": kv}
    found, unread = await backlogs.read(stores, leaderless=lost, seconds=1)
    assert {name: one.paused for name, one in found.items()} == {"busy": {"broken": 1}}
    assert unread.keys() == {*lost, "slow", "failing"}
    assert (unread["slow"], unread["lost-199"]) == ("timed out", "time ran out") and "no leader" in unread["failing"]
    assert stores["idle"].reads == 1
    assert sum(one.reads for one in lost.values()) <= 2 * backlogs.KEYSPACES_AT_ONCE


@pytest.mark.medium
@simulated
async def test_the_reading_ends_however_many_keyspaces_are_silent(cluster, kv, runs):
    stores = {str(number): Observed(kv, "silent") for number in range(1_000)}
    found, unread = await backlogs.read(stores, leaderless=(), seconds=1)
    assert not found and unread.keys() == stores.keys()
    turns = backlogs.TOTAL_TIMEOUTS // backlogs.KEYSPACE_TIMEOUTS + 1
    assert sum(one.reads for one in stores.values()) <= turns * backlogs.KEYSPACES_AT_ONCE


@pytest.mark.parametrize(
    ("is_copy", "served", "age", "expected"),
    [
        (False, (), 600, {"runs_paused": WARNING, "runs_unserved": WARNING, "schedules_late": WARNING}),
        (True, (), 600, {"runs_paused": REMARK, "runs_in_copy": REMARK}),
        (True, (), -600, {"runs_paused": REMARK}),
        (True, ("job",), 600, {"runs_paused": WARNING, "runs_late": WARNING, "schedules_late": WARNING}),
    ],
    ids=["live", "copy", "copy with nothing due", "copy that a worker names"],
)
def test_a_restored_copy_is_not_unserved(is_copy, served, age, expected):
    gathered, due = evidence(at_ms=10**6), 10**6 - age * 1_000
    gathered.keyspaces = [row("shop", 0, restored_copy=is_copy)]
    oldest, ticks = [new_run("1", "job", nonce="n", now=due)], (("job", due),)
    gathered.backlogs["shop"] = Backlog(
        Counter(job=1), True, Counter(), Counter(), oldest, frozenset(served), True, ticks
    )
    assert {one.check: one.level for one in diagnose(gathered) if one.keyspace == "shop"} == expected


@pytest.mark.slow
@pytest.mark.asyncio
async def test_every_keyspace_is_checked_or_named(monkeypatch):
    async def doctor(*options, who="root"):
        monkeypatch.setenv("KVCTL_TOKEN", token(who))
        return (await asyncio.to_thread(Kvctl(api.cluster.endpoints[0]), "doctor", *options, exit_code=None)).stdout

    async def outcome(*options, who="root"):
        """The keyspaces with paused runs, and the level of each finding that says that runs were not read."""
        found = json.loads(await doctor("-o", "json", *options, who=who))
        unread = {one["keyspace"]: one["level"] for one in found if "runs_paused" in one["what"]}
        return [one["keyspace"] for one in found if one["check"] == "runs_paused"], unread

    tenants = [f"tenant-{number}" for number in range(5)]
    async with secured() as api, api.cluster.client(token=token("root")) as kv:
        for name in ("closed", "copy", "shop", *tenants):
            await store(await kv.create_keyspace(name), "1", "broken", 0, paused=True)
        await store(kv.in_keyspace("copy"), "2", "job", 600)
        keyspaces = api.cluster.nodes["n1"].admin.keyspaces
        await keyspaces.create("k8s", None, {"kind": "etcd"})
        await keyspaces.create("half", None, {"restoring": True})
        for name, change in ("closed", {"suspended": True}), ("copy", {"restored_copy": True}):
            assert await api.status("root", "PATCH", f"/v1/keyspaces/{name}", json=change) == 200
        await api.set_credentials(CREDENTIALS | {"ops": credential("ops", Grant("tenant-*", "read"), role="monitor")})

        assert await outcome() == (["shop", *tenants, "copy"], {"closed": REMARK, "half": WARNING})
        assert await outcome("--keyspace", "tenant-*") == (tenants, {None: REMARK})
        assert await outcome("--keyspace", "default") == ([], {None: REMARK})
        assert await outcome("--keyspace", "closed") == ([], {None: REMARK, "closed": WARNING})
        assert await outcome("--keyspace", "missing") == ([], {None: REMARK, "missing": WARNING})
        assert "! not checked: runs_paused" in await doctor("--keyspace", "missing-*")
        ungranted = dict.fromkeys(("closed", "copy", "default", "half", "shop"), REMARK)
        assert await outcome(who="ops") == (tenants, ungranted)

        text = await doctor()
        assert "! keyspace shop has 1 paused run" in text and "keyspace tenant-0" not in text
        assert f"likewise in 5 other keyspaces, which -o json describes: {', '.join(tenants)}\n" in text
        assert "· keyspace copy is a restored copy, and has due runs or schedules of 'job'" in text

"""An import does not let workers repeat the runs, schedules and messages of its source, unless it is told to."""

from pathlib import Path

import pytest

from kvstore.client import SyncClient
from kvstore.recipes import Queue
from kvstore.remote.failure import CommandFailed
from kvstore.testing import ThreadedCluster
from kvstore.workflows import Worker, Workflows, workflow
from tests.cli.conftest import Kvctl
from tests.cli.transfers import lines, read

pytestmark = pytest.mark.medium


@workflow
async def order() -> str:
    return "paid"


WORK = {
    "run": lambda kv: Workflows(kv).start(order, id="o"),
    "run with a priority": lambda kv: Workflows(kv).start(order, id="o", priority=5),
    "schedule": lambda kv: Workflows(kv).schedule("daily", order, cron="@daily"),
    "message": lambda kv: Queue(kv, "jobs").enqueue("m"),
}


@pytest.fixture
def tenants(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with ThreadedCluster(1) as cluster, SyncClient(cluster.endpoints) as kv:
        for name in "t-1", "t-2":
            kv.create_keyspace(name)
        kv.in_keyspace("t-1").put("a", "1")
        yield Kvctl(",".join(cluster.endpoints)), kv.in_keyspace("t-1"), kv.in_keyspace("t-2")


@pytest.mark.parametrize("work", WORK)
def test_work_is_imported_only_into_a_copy(tenants, work):
    ctl, source, target = tenants
    WORK[work](source)
    ctl("--keyspace", "t-1", "export", "file")
    for options in (), ("--skip-bad",):
        assert "--allow-work" in ctl("--keyspace", "t-2", "import", "file", *options, exit_code=1).stderr
    assert target.count() == 0
    ctl("--keyspace", "t-2", "import", "-", stdin=Path("file").read_bytes(), exit_code=1)
    assert (list(Workflows(target).list()), list(Workflows(target).schedules())) == ([], [])
    assert Queue(target, "jobs").claim(0) is None
    ctl("keyspaces", "declare-copy", "t-2")
    ctl("--keyspace", "t-2", "import", "file")
    assert all(target.get(item.key) == item.value for item in source.scan())


def test_allowed_work_is_executed(tenants):
    ctl, source, target = tenants
    WORK["run"](source)
    ctl("--keyspace", "t-1", "export", "file")
    ctl("--keyspace", "t-2", "import", "file", "--allow-work")
    with Worker(target, [order]):
        assert Workflows(target).result("o", timeout=30) == "paid"


def test_keys_that_only_resemble_work_are_imported():
    keys = ["workflows/onboarding", "workflows/01/title", "my/workflows/01/run/x", "jobs/{queue}/due/1"]
    assert len(read(lines({"key": key, "value": ""} for key in keys).encode())) == len(keys)
    with pytest.raises(CommandFailed, match="would repeat"):
        read(b'{"key": "workflows/01/run/{x}/record", "value": ""}')

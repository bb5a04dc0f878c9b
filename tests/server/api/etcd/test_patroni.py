"""Two PostgreSQL servers under a real Patroni keep their leader key in three nodes, and fail over."""

import asyncio
import shutil
import time

import pytest

from kvstore.testing import ProcessCluster
from tests.server.api.etcd.patroni import TTL, leader, two_members

MISSING = [name for name in ("patroni", "pg_config") if not shutil.which(name)]
pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(MISSING), reason=f"not installed: {MISSING}")]


def fail_over(store, a, b):
    a.start()
    a.await_role("primary")
    holder, since = leader(store), time.monotonic()
    b.start()
    b.await_role("replica")
    a.sql("create table smoke as select 1 as n")
    b.await_result("select count(*) from smoke", "1")
    a.request("PATCH", "/config", {"postgresql": {"parameters": {"work_mem": "7MB"}}})
    b.await_result("show work_mem", "7MB")
    time.sleep(max(0, since + TTL + 2 - time.monotonic()))
    assert leader(store) == holder, "the leader key expired under a live leader"
    assert holder[0] == a.name

    killed = time.monotonic()
    a.kill()
    b.await_role("primary")
    b.await_result("select pg_is_in_recovery()", "f")
    assert time.monotonic() - killed > TTL / 2, "the lease expired early"
    assert leader(store)[0] == b.name
    b.sql("insert into smoke values (2)")
    a.start()
    a.await_role("replica")
    a.await_result("select count(*) from smoke", "2")

    # Patroni hides a broken watch by reading everything again. It also closes the stream itself after a failed
    # comparison, so a few of these lines are normal.
    logs = a.log.read_text() + b.log.read_text()
    assert logs.count("watchprefix failed") + logs.count("Watch request canceled") < 5


@pytest.mark.timeout(400)
async def test_postgresql_fails_over_and_the_old_primary_rejoins(tmp_path):
    async with ProcessCluster(tmp_path, etcd=["etcd"]) as cluster:
        with two_members(store := cluster.etcd_address("n2")) as members:
            await asyncio.to_thread(fail_over, store, *members)

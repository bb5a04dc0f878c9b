"""`kvctl doctor` names the right nodes while a majority is frozen, and so accepts connections without answering."""

import asyncio
import json
import signal

import pytest

from kvstore.testing.polling import until
from kvstore.testing.process_cluster import ProcessCluster
from tests.cli.conftest import Kvctl

pytestmark = pytest.mark.slow


async def test_the_survivor_reports_its_frozen_peers_as_down(tmp_path):
    async with ProcessCluster(tmp_path, 3) as cluster:
        ctl = Kvctl(cluster["n1"].address)

        async def doctor():
            return json.loads((await asyncio.to_thread(ctl, "doctor", "-o", "json", exit_code=None)).stdout)

        async def knows_no_leader():
            return all(one["leader"] is None for one in (await cluster.get("n1", "/v1/status"))["shards"])

        await doctor()  # the node now has a member list in which all are alive
        try:
            for name in ("n2", "n3"):
                cluster[name].send(signal.SIGSTOP)
            await until(knows_no_leader)

            async def sees_them_dead():
                return 'kvstore_gossip_members{state="dead"} 2' in (await cluster.ask("n1", "GET", "/metrics")).decode()

            await until(sees_them_dead, seconds=60)
            findings = await doctor()
        finally:
            for name in ("n2", "n3"):
                cluster[name].send(signal.SIGCONT)
    reasons = [one["why"] for one in findings if one["check"] == "no_quorum"]
    assert reasons and all(one.startswith("2 of 3 replicas are down, on n2, n3") for one in reasons), findings
    assert "though a majority is up" not in json.dumps(findings)

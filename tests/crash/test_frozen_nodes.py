"""kvctl's diagnoses beside frozen nodes, which accept connections without answering."""

import asyncio
import json
import signal

import pytest

from kvstore.testing.polling import until
from kvstore.testing.process_cluster import ProcessCluster
from tests.cli.conftest import Kvctl

pytestmark = pytest.mark.slow


async def sees_dead(cluster, name, count):
    return f'kvstore_gossip_members{{state="dead"}} {count}' in (await cluster.ask(name, "GET", "/metrics")).decode()


async def test_a_check_passes_over_a_frozen_endpoint_and_the_shard_that_only_it_has(tmp_path):
    async with ProcessCluster(tmp_path, 3) as cluster:
        ctl = Kvctl(",".join(cluster.endpoints))
        await asyncio.to_thread(ctl, "settings", "set", "rebalance=false")
        await asyncio.to_thread(ctl, "keyspaces", "create", "one", "--replicas", "1")
        await asyncio.to_thread(ctl, "--keyspace", "one", "put", "key", "value")
        (shard,) = (row for row in await asyncio.to_thread(ctl.json, "shards") if row["keyspace"] == "one")
        frozen = shard["leader"]
        others = sorted(set(cluster.nodes) - {frozen})

        async def is_routed():
            return any(one["id"] == shard["id"] for one in (await cluster.get(others[0], "/v1/routes"))["shards"])

        await until(is_routed)
        cluster[frozen].send(signal.SIGSTOP)
        try:
            for name in others:
                await until(lambda name=name: sees_dead(cluster, name, 1), seconds=60)
            ctl = Kvctl(",".join(cluster[name].address for name in (frozen, *others)))
            one_shard = (await asyncio.to_thread(ctl, "check", "2", exit_code=1)).stdout
            shown = (await asyncio.to_thread(ctl, "--timeout", "3", "check", exit_code=1)).stdout
        finally:
            cluster[frozen].send(signal.SIGCONT)
    assert "shard 2: incomplete at index" in one_shard
    assert f"shard {shard['id']}: incomplete: none of its replicas is on a running node" in shown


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

            await until(lambda: sees_dead(cluster, "n1", 2), seconds=60)
            findings = await doctor()
        finally:
            for name in ("n2", "n3"):
                cluster[name].send(signal.SIGCONT)
    reasons = [one["why"] for one in findings if one["check"] == "no_quorum"]
    assert reasons and all(one.startswith("2 of 3 replicas are down, on n2, n3") for one in reasons), findings
    assert "though a majority is up" not in json.dumps(findings)

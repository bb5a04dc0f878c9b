"""What recovery does with transactions that were in progress. Each shard survives at a different step."""

import time

import pytest

from kvstore.base.revision_floor import at_time
from kvstore.node import node as node_module
from kvstore.operations import Put, Txn, TxnDone
from kvstore.operations.two_phase import Attempt, Decide, Prepare, Resolve
from kvstore.server.recovery.carry_out import carry_out
from kvstore.server.recovery.plan import make_plan
from kvstore.server.recovery.survey import stopped_node
from kvstore.server.service.commit import resolver
from kvstore.testing import LocalCluster
from tests.server.recovery.contents import fill, look_at

RANGES = [(b"", b"030"), (b"030", b"")]
CASES = {  # the steps that survive -> whether the anchor's key and the other key exist afterwards
    ("prepare anchor", "prepare other", "decide"): [True, True],
    ("prepare anchor", "prepare other"): [False, False],
    ("prepare other",): [False, False],
    ("prepare anchor", "prepare other", "resolve"): [True, True],
    ("prepare anchor", "decide"): [True, False],
}


def keys_of(case):
    return b"00-%d" % case, b"z-%d" % case


def steps_of(case, stamp):
    anchor, other = keys_of(case)
    attempt = Attempt(bytes([case]) * 16, anchor, stamp, stamp)
    return {
        "prepare anchor": Prepare(0, *RANGES[0], attempt, Txn(0, [], [Put(0, anchor, b"v")])),
        "prepare other": Prepare(0, *RANGES[1], attempt, Txn(0, [], [Put(0, other, b"v")])),
        "decide": Decide(0, anchor, attempt, "then", RANGES, TxnDone(None, [])),
        "resolve": Resolve(0, *RANGES[1], attempt, "then"),
    }


@pytest.mark.slow
async def test_locked_parts_are_committed_on_any_proof_and_aborted_without_one(tmp_path, monkeypatch):
    started, start_modules = [], node_module.start_modules
    monkeypatch.setattr(
        node_module, "start_modules", lambda shards, *rest: started.append(shards) or start_modules(shards, *rest)
    )
    monkeypatch.setattr(resolver, "ABANDONED_SECONDS", 3_600)
    async with LocalCluster(3, data=tmp_path, flush_interval_ms=100) as cluster:
        async with cluster.client() as client:
            await fill(cluster, client)
            await client.put("activated", b"", ttl=600)
        for case, names in enumerate(CASES):
            steps = steps_of(case, started[0].stamp_ms(2))
            for name in names:
                await started[0].write(1, steps[name], timeout_ms=30_000)
        for shard in (2, 3):
            last = max(node.multiraft.core.replicas[shard].state.applied_index for node in cluster.nodes.values())

            async def stored(shard=shard, last=last):
                return cluster.nodes["n1"].multiraft.core.replicas[shard].state.applied_index >= last

            await cluster.until(stored)
        await cluster.kill("n2")
        await cluster.kill("n3")
        await cluster.stop("n1")
        plan = make_plan([await look_at(tmp_path / "n1")], new_cluster="f" * 32)
        assert [(one.repaired, one.keys) for one in plan.findings] == [
            (False, keys_of(4)[:1]),
            (True, keys_of(1)),
            (True, keys_of(2)[1:]),
            (True, keys_of(3)),
        ]
        assert (plan.findings[0].shards, plan.findings[0].ranges) == ((2, 3), (RANGES[1],))
        async with stopped_node(tmp_path / "n1") as node:
            await carry_out(node, plan)

        monkeypatch.setattr(resolver, "ABANDONED_SECONDS", 0)
        await cluster.start("n1")
        await cluster.wait_ready()
        async with cluster.client() as client:
            for case, expected in enumerate(CASES.values()):
                assert [await client.get(key) is not None for key in keys_of(case)] == expected
                for key in keys_of(case):
                    assert await client.put(key, b"unlocked") > at_time(time.time_ns() // 1_000_000 - 600_000)

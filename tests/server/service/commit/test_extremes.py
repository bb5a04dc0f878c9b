"""Transactions and lease operations with extreme arguments, from validation to the real storage engine."""

import random
from collections import Counter

import pytest

from kvstore import operations as ops
from kvstore.base.errors import KVError
from kvstore.base.limits import TTL_MS_MAX, Limits
from kvstore.operations.leases import GrantLease, RenewLease, RevokeLease, home_key
from kvstore.testing import LocalCluster
from tests.server.service.commit.world import Steps

LARGEST = (1 << 63) - 1
LEASES = [1, 74, LARGEST]
KEYS = [b"\0", b"a", b"a\0", b"m", b"m\0", b"z", b"l" * 480, b"\xff" * 480, *map(home_key, LEASES)]
REQUESTS = 400


def random_request(rng):
    pick = rng.choice

    def key():
        return pick(KEYS if rng.random() < 0.98 else [b"", b"\xff" * 480 + b"\0", b"k" * 4_096])

    def bounds():
        return pick([sorted([key(), key()]), (b"", key()), (key(), b""), (b"", b""), [key()] * 2])

    def step():
        return pick([
            ops.Get(0, key()), ops.Put(0, key(), b""), ops.Delete(0, key()),
            ops.TimedPut(0, key(), b"1", pick([1, TTL_MS_MAX])), ops.LeasedPut(0, key(), b"2", pick(LEASES)),
            ops.Scan(0, *bounds(), pick([1, 1_000]), pick([1, 1 << 20]), pick([False, True])),
            ops.DeleteRange(0, *bounds(), pick([1, 1_000])),
        ])  # fmt: skip

    def condition():
        target = pick(["value", "version", "mod_revision", "create_revision", "lease"])
        operand = b"" if target == "value" else pick([0, LARGEST])
        return pick([ops.Compare(key(), target, pick(["==", "!=", "<", ">"]), operand), ops.RangeIs(*bounds(), [])])

    if rng.random() < 0.7:
        return ops.Txn(0, *[[make() for _ in range(pick([0, 1, 2, 5]))] for make in (condition, step, step)])
    lease = pick([*LEASES, 0, LARGEST + 1])
    grants = [GrantLease(0, lease, ttl_ms) for ttl_ms in (1, 50, TTL_MS_MAX)]
    return pick([*grants, RenewLease(0, lease), RevokeLease(0, lease), ops.SetTtl(0, key(), 1), ops.Incr(0, key(), 1)])


@pytest.mark.slow
async def test_no_request_stops_a_replica(monkeypatch):
    rng, steps, outcomes = random.Random(0), Steps(monkeypatch), Counter()
    async with LocalCluster(nodes=1) as cluster, cluster.client(timeout=30) as kv:
        await kv.put("a", "", ttl=1)
        for number in range(REQUESTS):
            if number == REQUESTS // 2:
                await cluster.nodes["n1"].admin.split(2, b"m")
            try:
                operations = ops.decode_mutations(ops.encode([random_request(rng)]), Limits())
                (result,) = await steps.services["n1"].execute("default", operations, timeout_ms=30_000)
            except KVError as error:
                result = error
            assert getattr(result, "definite", True), result
            outcomes[type(result)] += 1
        await kv.batch().put("a", "").put("z", "").commit()
    assert outcomes[ops.TxnDone] > REQUESTS // 4, outcomes

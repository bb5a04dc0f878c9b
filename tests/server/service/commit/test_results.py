"""Results, costs and limits of commits across shards."""

import asyncio
import random
from types import SimpleNamespace

import msgspec
import pytest

from jepsen.sim.loop import simulated
from kvstore import operations as ops
from kvstore.base.errors import Code, Overloaded
from kvstore.operations import Batch, Compare, Get, Put, Txn, TxnDone
from kvstore.operations.leases import GrantLease, RevokeLease, home_key
from kvstore.operations.two_phase import Abort, Attempt, Decide, Forget, Prepare, Recall, Resolve
from kvstore.server.meta.policy import Grant
from kvstore.server.metrics import Metrics
from kvstore.server.resources.memory import Memory
from kvstore.server.service import handlers
from kvstore.server.service.authenticator import ANONYMOUS
from kvstore.server.service.commit import parts
from kvstore.server.service.principal import Principal
from kvstore.wire.stream import Read, Results
from tests.server.service.commit.world import run

KEYS = [bytes([letter]) for letter in b"abcdmnotuz"]
SPLIT = (b"c", b"m", b"t")
BOTH = [Put(0, b"a", b"v"), Put(0, b"x", b"v")]


def random_request(rng):
    def step(*, batch):
        key, value = rng.choice(KEYS), rng.choice([b"", b"value"])
        start, end = sorted(rng.choices([b"", *KEYS], k=2))
        end = rng.choice([end, end, b""])
        plain = [Put(0, key, value), ops.TimedPut(0, key, value, 10**7), ops.Delete(0, key), Get(0, key)] * 2
        if batch:
            return rng.choice([*plain, ops.Cas(0, key, value, 0), ops.Cas(0, key, None, None, value)])
        scan = ops.Scan(0, start, end, rng.randint(1, 6), reverse=rng.random() < 0.5)
        return rng.choice([*plain, scan, scan, ops.DeleteRange(0, start, end, 2)])

    if rng.random() < 0.4:
        return Batch(0, [step(batch=True) for _ in range(5)])
    conditions = [Compare(rng.choice(KEYS), "version", "<", 2) for _ in range(rng.randint(0, 3))]
    return Txn(0, conditions, *[[step(batch=False) for _ in range(5)] for _ in range(2)])


def comparable(result):
    """Everything but the revisions' values, which depend on the shards."""
    match result:
        case TxnDone():
            return result.failed, list(map(comparable, result.results))
        case ops.BatchDone():
            return list(map(comparable, [result.revision, *result.results]))
        case ops.Mismatch():
            return result.index, comparable(result.current)
        case ops.Page():
            return [(item.key, comparable(item)) for item in result.items], comparable(result.revision + 1)
        case ops.Found() | ops.Item():
            assert 0 < result.create_revision <= result.mod_revision
            return result.value, result.version, result.create_revision == result.mod_revision
        case ops.RangeDeleted():
            return result.deleted, comparable(result.revision)
        case ops.Failure():
            return result.code
    return result and min(result, 1)


@pytest.mark.slow
def test_four_shards_return_what_one_shard_does():
    async def scenario(world):
        runs = []
        for bounds in (SPLIT, ()):
            await world.shape(*bounds)
            await world.execute(Txn(0, [], [ops.DeleteRange(0, b"", b"")]))
            rng = random.Random(1)
            runs.append([comparable(await world.execute(random_request(rng))) for _ in range(150)])
        assert runs[0] == runs[1]

    run(scenario, nodes=1)


def test_scan_cursors_visit_every_key_once():
    async def scenario(world):
        await world.shape(*SPLIT)
        await world.execute(Batch(0, [Put(0, key, b"v") for key in KEYS]))
        for reverse in (False, True):
            for bound in ({"limit": 2}, {"limit": 3}, {"bytes_max": 5}):
                keys, cursor = [], b""
                while cursor is not None:
                    scan = ops.Scan(0, *((b"", cursor) if reverse else (cursor, b"")), reverse=reverse, **bound)
                    (page,) = (await world.execute(Txn(0, [], [scan]))).results
                    assert len(page.items) <= 3
                    keys, cursor = keys + [item.key for item in page.items], page.cursor
                assert keys == sorted(KEYS, reverse=reverse)

    run(scenario, nodes=1)


def test_the_caller_waits_only_for_the_steps_that_its_result_needs():
    async def scenario(world):
        for then, last in ((BOTH, [Resolve]), ([BOTH[0], Get(0, b"x")], []), ([Get(0, b"a"), Get(0, b"x")], [])):
            world.sent.clear()
            await world.execute(Txn(0, [], then))
            assert world.sent == [Prepare, Prepare, Decide, *last]
            await world.wait_clean(0.2)
            await asyncio.sleep(0.1)
        metrics = world.cluster.machines["n1"].node.metrics
        assert (metrics.txn_commits, metrics.txn_aborts, metrics.txn_resolved) == (3, 0, 0)

    run(scenario, nodes=1)


@pytest.mark.medium
def test_64_callers_on_10_keys_all_commit():
    async def scenario(world):
        await world.shape(*SPLIT)
        pairs = [world.rng.sample(KEYS, 2) for _ in range(64)]

        async def caller(pair):
            for _ in range(3):
                txn = Txn(0, [], [Put(0, key, b"") for key in pair])
                assert isinstance(await world.execute(txn, timeout_ms=1_900), TxnDone)  # no timeout breaks a deadlock

        await asyncio.gather(*map(caller, pairs))
        assert [one.version for one in await world.get(*KEYS)] == [3 * sum(key in one for one in pairs) for key in KEYS]

    run(scenario, nodes=1)


def test_a_leased_put_involves_the_home_shard_and_outlives_the_lease_on_retry():
    async def scenario(world):
        assert home_key(1) < b"m"
        txn = Txn(1, [], [ops.LeasedPut(0, b"x", b"v", 1)])
        assert (await world.execute(txn)).reason == "lease_not_found"
        await world.execute(GrantLease(0, 1, 60_000))
        first = await world.execute(txn, session=b"s" * 16)
        assert first.results == [one.mod_revision for one in await world.get(b"x")]
        await world.execute(RevokeLease(0, 1))
        await asyncio.sleep(2)
        assert await world.execute(txn, session=b"s" * 16) == first
        assert await world.get(b"x") == [None]

    run(scenario, nodes=1)


def test_refusals_change_nothing(monkeypatch):
    async def scenario(world):
        await world.execute(Put(0, b"large", bytes(1 << 20)))
        await world.execute(Txn(1, [], [Get(0, b"a"), Get(0, b"x")]), session=b"s" * 16)
        assert "Idempotency-Key" in (await world.execute(Txn(1, [], BOTH), session=b"s" * 16)).message
        assert (await world.ask([Txn(1, [], BOTH)], b"t" * 16, 1)).results[0].code == Code.SESSION_EXPIRED
        for extra in ([Get(0, b"large")] * 5, [Put(0, b"x" * 481, b"")], BOTH * 500):
            refused = await world.execute(Txn(0, [], BOTH + extra))
            assert (refused.code, refused.definite) == (Code.TOO_LARGE, True)
        monkeypatch.setattr(parts, "TXN_SHARDS_MAX", 1)
        assert "spans 2 shards" in (await world.execute(Txn(0, [], BOTH))).message
        world.limit_calls(0)
        assert isinstance(await world.execute(Txn(0, [], BOTH)), Overloaded)
        await world.wait_clean(0.2)
        assert await world.get(b"a", b"x") == [None, None]

    run(scenario, nodes=1)


def test_clients_cannot_send_the_steps():
    async def scenario(world):
        attempt = Attempt(bytes(16), b"a", 0, 0)
        for step in (
            Prepare(0, b"", b"m", attempt, None),
            Decide(0, b"a", attempt, "then", [], TxnDone(None, [])),
            Abort(0, b"a", attempt),
            Resolve(0, b"", b"m", attempt, None),
            Forget(0, b"a", attempt.id),
            Recall(0, b"a"),
        ):
            assert (await world.ask([BOTH[0], step])).code == (await world.execute(step)).code == Code.FORBIDDEN

    run(scenario, nodes=1)


@pytest.mark.parametrize(
    ("txn", "allowed"),
    [
        (Txn(0, [ops.RangeIs(b"r", b"s", [])], [Put(0, b"w", b"")], [Get(0, b"r")]), True),
        (Txn(0, [Compare(b"x", "version", "==", 0)], []), False),
        (Txn(0, [ops.RangeIs(b"r", b"", [])], []), False),
        (Txn(0, [], [Put(0, b"r", b"")]), False),
        (Txn(0, [], [], [ops.DeleteRange(0, b"r", b"s")]), False),
    ],
)
def test_grants_cover_conditions_and_both_branches(txn, allowed):
    principal = Principal("app", grants=[Grant("default", "read", b"r"), Grant("default", "write", b"w")])
    assert principal.allows("default", [txn]) == allowed


@pytest.mark.parametrize(("size", "admitted"), [(1, [512, 256, 128]), (1 << 20, [32, 16, 8])])
@simulated
async def test_a_busy_keyspace_leaves_room_for_others(size, admitted):
    router = SimpleNamespace(require=lambda feature: None)
    environment = SimpleNamespace(metrics=Metrics(node="n1"), memory=Memory())
    environment.memory.requests.total = 64 * (handlers.CALL_BYTES + handlers.COPIES * (1 << 20))
    node = handlers.Handlers(
        SimpleNamespace(router=router, environment=environment, spawn=asyncio.create_task, stamp_ms=lambda shard: 0)
    )
    node.add(Get, lambda call, operation: asyncio.sleep(1, call.keyspace))
    frame, answers = Read(0, 0, 0, 5_000, -1, msgspec.Raw(bytes(size))), []
    for keyspace in range(3):
        for _ in range(handlers.CALLS_MAX):
            node.start(handlers.HandlerCall(keyspace, frame, ANONYMOUS), Get(0, b"k"), answers.append)
    await asyncio.sleep(2)
    served = [one.results[0] for one in answers if isinstance(one, Results)]
    assert [served.count(keyspace) for keyspace in range(3)] == admitted
    assert (node._calls.used, environment.memory.requests.used) == (0, 0)


def test_a_commit_without_results_is_visible_to_the_next_read():
    async def scenario(world):
        assert await world.execute(Txn(0, [], BOTH, results=False)) == TxnDone(None, [])
        for put in reversed(BOTH):
            assert (await world.execute(Txn(0, [], [Get(0, put.key)]))).results[0].value == put.value

    run(scenario)

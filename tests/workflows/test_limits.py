"""Concurrency and rate limits, on a simulated cluster."""

import asyncio
import math
from collections import Counter
from contextlib import suppress

import pytest

from jepsen import simulate
from kvstore.client import Item, KVError
from kvstore.runs import gates, keys
from kvstore.runs.gate_review import HISTORY_MAX, Contents, Review
from kvstore.runs.records import Limit, decode
from kvstore.workflows import Worker, Workflows, continue_as_new, sleep, step, wait_signal, workflow
from kvstore.workflows.flow import digest
from tests.workflows.limits import all_clean, gated, queued
from tests.workflows.simulated import job, metric, reach, simulated, work


@simulated
async def test_waiters_pass_by_priority_and_then_by_arrival(cluster, kv, runs):
    flow = gated(log := [], concurrency=1)
    priorities = {"a": 0, "b": -3, "c": 7, "d": 0, "e": 1_000_000, "f": 7, "g": -1_000_000}
    for name, priority in priorities.items():
        await runs.signal(await runs.start(flow, name, id=name, priority=priority), "go")
    async with Worker(kv, [flow]):
        for name in priorities:
            await runs.result(name)
        assert "".join(log) == "ecfadbg"
        await all_clean(cluster, kv)


@pytest.mark.slow
@simulated
async def test_a_run_keeps_its_slot_while_it_waits_and_blocks_only_its_key(cluster, kv, runs):
    flow = gated(log := [], concurrency=1, limit_key=lambda label, key: key)
    async with Worker(kv, [flow]) as worker, Worker(kv, [flow]):
        await reach(cluster, runs, await worker.runs.start(flow, "a", "x", id="a"), "waiting")
        await worker.runs.start(flow, "b", "x", id="b")
        await runs.start("gated", "c", "x", id="c")
        await kv.transact(lambda txn: runs.start_in(txn, flow, "d", "x", id="d"))
        await reach(cluster, runs, await runs.start(flow, "other", "y"), "waiting")
        await asyncio.sleep(1)
        assert log == ["a", "other"]
        assert (await runs.describe("b")).waiting_for == "concurrency limit"
        for holder, successor in "ab", "bc", "cd":
            await runs.signal(holder, "go")
            await reach(cluster, runs, successor, "waiting")
            assert log[-1] == successor


@pytest.mark.slow
@simulated
async def test_no_period_has_more_starts_than_the_rate_allows(cluster, kv, runs):
    times = []

    @step
    async def note():
        times.append(cluster.time())

    @workflow(rate_limit=(3, 1))
    async def limited():
        await note()

    async with Worker(kv, [limited]), Worker(kv, [limited]):
        for run_id in [await runs.start(limited) for _ in range(10)]:
            await runs.result(run_id)
        assert all(1 <= later - earlier < 1.5 for earlier, later in zip(times, times[3:], strict=False))
        await all_clean(cluster, kv)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["complete", "fail", "cancel", "timeout", "delete", "damaged", "raw delete"])
def test_every_way_out_passes_the_slot_on(way):
    async def program(cluster, kv, runs):
        flow = gated(log := [], concurrency=1, rate_limit=(100, 0.2), timeout=3 if way == "timeout" else None)
        async with Worker(kv, [flow]):
            await reach(cluster, runs, await runs.start(flow, "a", id="a"), "waiting")
            await queued(cluster, runs, await runs.start(flow, "b", id="b"))
            await asyncio.sleep(0.5)
            if way in ("complete", "fail"):
                await runs.signal("a", "go", way)
            elif way == "cancel":
                await runs.cancel("a")
            elif way == "raw delete":  # nothing announces this, so the next arrival finds it
                await kv.delete_range(prefix=keys.RunKeys("a").prefix)
                await runs.signal(await runs.start(flow, "c"), "go")
            elif way != "timeout":
                if way == "damaged":
                    await kv.put(keys.RunKeys("a").record, b"\x09")
                await runs.delete("a", force=True)
            await reach(cluster, runs, "b", "waiting")
            await asyncio.sleep(1)  # its own timeout did not count the wait
            await runs.signal("b", "go")
            await runs.result("b")
            assert log[:2] == ["a", "b"]
            await all_clean(cluster, kv)

    simulated(program)()


@simulated
async def test_waiters_can_be_signalled_cancelled_and_deleted(cluster, kv, runs):
    flow = gated(log := [], concurrency=1)
    async with Worker(kv, [flow]):
        await reach(cluster, runs, await runs.start(flow, "a", id="a"), "waiting")
        await queued(cluster, runs, *[await runs.start(flow, name, id=name) for name in "bcde"])
        assert (await runs.describe("e")).slot_holders == ["a"]
        await runs.signal("e", "go")
        await runs.cancel("b")
        assert (await runs.describe("b")).status == "cancelled"
        await runs.delete("c", force=True)
        await kv.put(keys.RunKeys("d").record, b"\x09")
        await runs.delete("d", force=True)
        await asyncio.sleep(1)
        assert log == ["a"]
        await runs.signal("a", "go")
        await runs.result("e")
        assert log == ["a", "e"]
        await all_clean(cluster, kv)


@simulated
async def test_a_paused_run_keeps_its_slot_and_a_failed_one_queues_for_its_retry(cluster, kv, runs):
    broken = {"a"}

    @step(retries=0)
    async def check(label):
        if label in broken:
            raise ValueError(label)

    async def body(label):
        await check(label)
        await wait_signal("go")

    pausing = workflow(name="pausing", concurrency=1, on_error="pause")(body)
    failing = workflow(name="failing", concurrency=1)(body)
    async with Worker(kv, [pausing, failing]):
        await reach(cluster, runs, await runs.start(pausing, "a", id="paused"), "paused")
        await reach(cluster, runs, await runs.start(failing, "a", id="failed"), "failed")
        await queued(cluster, runs, await runs.start(pausing, "b", id="behind"))
        await reach(cluster, runs, await runs.start(failing, "b", id="ahead"), "waiting")
        broken.clear()
        for run_id in "paused", "failed":
            await runs.retry(run_id)
            await runs.signal(run_id, "go")
        await runs.result("paused")
        await reach(cluster, runs, "behind", "waiting")
        assert (await runs.describe("failed")).slot_holders == ["ahead"]
        await runs.signal("ahead", "go")
        await runs.result("failed")


@pytest.mark.slow
@simulated
async def test_children_and_cron_runs_are_limited(cluster, kv, runs):
    active, most = Counter(), Counter()

    @step
    async def busy(name, seconds):
        active[name] += 1
        most[name] = max(most[name], active[name])
        await asyncio.sleep(seconds)
        active[name] -= 1

    @workflow(concurrency=2)
    async def child():
        await busy("child", 1)

    @workflow
    async def parent():
        await asyncio.gather(*(child() for _ in range(6)))

    @workflow(concurrency=1, cron="* * * * * *")
    async def tick():
        await busy("tick", 1.7)

    async with Worker(kv, [parent, child, tick], shutdown_timeout=0):
        await runs.result(await runs.start(parent, priority=4))
        assert {run.priority for run in await runs.list(name="child")} == {4}
    assert most == {"child": 2, "tick": 1}


@simulated
async def test_a_continued_run_keeps_its_slot_unless_its_key_changes(cluster, kv, runs):
    @workflow(concurrency=1, limit_key=lambda key: key)
    async def moving(key):
        if key := await wait_signal("next"):
            await continue_as_new(key)

    async with Worker(kv, [moving]):
        for run_id, key in ("a", "x"), ("b", "y"):
            await reach(cluster, runs, await runs.start(moving, key, id=run_id), "waiting")
        await queued(cluster, runs, await runs.start(moving, "x", id="c"))
        await runs.signal("a", "next", "x")
        await asyncio.sleep(1)
        assert ((await runs.describe("a")).generation, (await runs.describe("c")).slot_holders) == (1, ["a"])
        await runs.signal("a", "next", "y")
        await reach(cluster, runs, "c", "waiting")
        assert (await runs.describe("a")).slot_holders == ["b"]
        await runs.cancel("a")
        assert (await runs.describe("a")).status == "cancelled"
        for run_id in "bc":
            await runs.signal(run_id, "next")
        await all_clean(cluster, kv)


@pytest.mark.slow
@simulated
async def test_a_deployment_raises_lowers_and_removes_a_limit(cluster, kv, runs):
    log = []

    async def started(count):
        await asyncio.sleep(1)
        assert log == list(range(count))

    async with Worker(kv, [gated(log, concurrency=1)]):
        for number in range(6):
            await runs.start("gated", number, id=str(number))
        await started(1)
        async with Worker(kv, [gated(log, concurrency=2)]):
            await started(1)  # the stricter limit holds while its worker lives
    async with Worker(kv, [gated(log, concurrency=2)]):
        await started(2)
    async with Worker(kv, [gated(log, concurrency=1)]):
        await runs.signal("0", "go")
        await started(2)
        await runs.signal("1", "go")
        await started(3)
    async with Worker(kv, [gated(log)]):
        for number in range(2, 6):
            await reach(cluster, runs, str(number), "waiting")
        for number in range(2, 6):
            await runs.signal(str(number), "go")
        await all_clean(cluster, kv)
        assert await kv.count(prefix=gates.POLICIES) == 0


@simulated
async def test_versions_share_slots_and_one_without_a_worker_blocks_nothing(cluster, kv, runs):
    old, new = gated(log := [], concurrency=1), gated(log, concurrency=2, version=2)
    async with Worker(kv, [old, new]):
        for flow, name in (new, "a"), (old, "b"), (new, "c"):
            await runs.start(flow, name, id=name)
        await asyncio.sleep(1)
        assert log == ["a"]
    async with Worker(kv, [new]):
        await reach(cluster, runs, "c", "waiting")
    async with Worker(kv, [old, new]):
        await queued(cluster, runs, "b")
        assert log == ["a", "c"]


@simulated
async def test_a_limit_key_sees_decoded_arguments_and_is_not_stored(cluster, kv, _):
    class Reversing:
        encode = decode = staticmethod(lambda data: data[::-1])

    class Service:
        @workflow(concurrency=1, limit_key=lambda customer: customer)
        async def serve(self, number, customer):
            await wait_signal("go")

    flow, runs = Service().serve, Workflows(kv, codec=Reversing())
    async with Worker(kv, [flow], codec=Reversing()):
        for number, customer in enumerate(["secret", "other"]):
            await reach(cluster, runs, await runs.start(flow, number, customer, id=str(number)), "waiting")
        await queued(cluster, runs, await runs.start(flow, 2, "secret", id="2"))
        assert (await runs.describe("2")).slot_holders == ["0"]
    assert not [item async for item in kv.scan(prefix=keys.ROOT) if b"secret" in item.key + item.value]


@simulated
async def test_a_failing_limit_key_pauses_only_its_run(cluster, kv, runs):
    values = {"list": [1], "none": None, "long": "é/{" * 9_000, "object": object(), "surrogate": "\ud800"}
    flow = gated([], concurrency=1, limit_key=lambda label, key: values[label])
    async with Worker(kv, [flow]):
        for label in (*values, "missing"):
            good = label in ("list", "none", "long")
            await reach(cluster, runs, await runs.start(flow, label, id=label), "waiting" if good else "paused")
        assert "must return plain data" in (await runs.describe("object")).error.message
        assert (await runs.describe("missing")).error.type == "KeyError"
        values["missing"] = "found"
        await runs.retry("missing")
        await reach(cluster, runs, "missing", "waiting")


@pytest.mark.slow
@simulated
async def test_starts_that_a_full_worker_delays_still_count(cluster, kv, runs):
    flow = gated(log := [], rate_limit=(2, 2))
    async with Worker(kv, [flow]):
        await queued(cluster, runs, *[await runs.start(flow, number) for number in range(6)][2:])
    async with Worker(kv, [job]):  # reviews the gate, but cannot execute the runs
        await asyncio.sleep(5)
    async with Worker(kv, [flow]):
        await asyncio.sleep(1.8)
        assert len(log) == 4
        await asyncio.sleep(1)
        assert len(log) == 6


@pytest.mark.slow
@simulated
async def test_a_burst_causes_few_conflicts_and_workers_see_no_waiters(cluster, kv, runs):
    flow = gated(log := [], concurrency=60, rate_limit=(1_000, 1))  # more slots than one read returns
    async with Worker(kv, [flow]) as one, Worker(kv, [flow]) as other:
        ids = await asyncio.gather(*(runs.start(flow, number) for number in range(150)))
        await asyncio.sleep(5)
        assert len(log) == 60
        assert metric(one, "claim_conflicts_total") + metric(other, "claim_conflicts_total") < 100
        read = [(b"workflows/%02d/" % one, keys.prefix_end(keys.held_prefix(one))) for one in range(keys.PARTITIONS)]
        assert sum([await kv.count(start=start, end=end) for start, end in read]) == 1  # the gate's timer
        await asyncio.gather(*(runs.signal(run_id, "go") for run_id in ids))
        await all_clean(cluster, kv)
        assert sorted(log) == list(range(150))


@pytest.mark.parametrize(
    "options",
    [
        {"concurrency": 0},
        {"concurrency": True},
        {"concurrency": 10_001},
        {"rate_limit": 5},
        {"rate_limit": (0, 1)},
        {"rate_limit": (1, 0)},
        {"rate_limit": (1, math.nan)},
        {"limit_key": lambda label, key: key},
        {"concurrency": 1, "limit_key": "customer"},
        {"concurrency": 1, "limit_key": lambda label, key, third: 1},
    ],
)
def test_unusable_limits_are_refused_at_definition(options):
    with pytest.raises((TypeError, ValueError), match=r"concurrency|rate_limit|limit_key"):
        gated([], **options)


@pytest.mark.parametrize(
    ("key", "expected"),
    [
        (lambda first: first, "a"),
        (lambda key: key, None),
        (lambda key, label: [key, label], (None, "a")),
        (lambda *args: args, ["a", None]),
        (lambda label, key, prefix="p": prefix + label, "pa"),
    ],
)
def test_a_limit_key_gets_the_arguments_that_it_names_or_the_first(key, expected):
    assert gated([], concurrency=1, limit_key=key).flow.gate(["a"], {}) == digest(expected)


def test_a_long_history_of_starts_stays_small_and_never_undercounts():
    gate, limits, state = gates.Gate("w", "0" * 32), {1: Limit(0, 10_000, 1_000_000)}, None
    for now in range(0, 5_000, 10):
        used = [Item(gate.starts + b"run/tag", gates.USED, 1, 1, 1)]
        plan = Review(gate, Contents(state, [], used, [], False), limits, now, False).plan([])
        state = next(Item(put.key, put.value, 1, 1, 1) for put in plan.then if put.key == gate.state)
    starts = decode(gates.GateState, state.value).starts
    assert len(starts) == HISTORY_MAX
    for since in range(0, 5_000, 10):
        assert sum(count for time, count in starts if time >= since) >= (5_000 - since) // 10


async def limits_under_faults(cluster):
    """Each run counts itself in and out, in transactions that require its worker to own it."""

    @step(transactional=True)
    async def count(txn, key, change):
        txn.put(f"inside/{key}", str(inside := int(await txn.get(f"inside/{key}") or 0) + change))
        if inside > 2:
            txn.put("exceeded", key)

    @workflow(concurrency=2, rate_limit=(3, 1), limit_key=lambda key, seconds: key)
    async def guarded(key, seconds):
        await count(key, 1)
        await work(seconds)
        await sleep(seconds)
        await count(key, -1)

    async def serve():
        async with cluster.client(timeout=2) as kv:
            while True:
                with suppress(KVError):
                    async with Worker(kv, [guarded], concurrency=3, lease_ttl=1):
                        await asyncio.Event().wait()
                await asyncio.sleep(0.1)

    random, processes = cluster.random, [cluster.spawn(serve) for _ in range(2)]
    async with cluster.client() as kv:
        runs, ids = Workflows(kv), []
        for fault in ("kill", "pause") * 3:
            for _ in range(5):
                arguments = random.choice("xy"), random.uniform(0, 0.4)
                options = {"priority": random.randint(-1, 1), "delay": random.choice([None, 0.5])}
                ids.append(await runs.start(guarded, *arguments, **options))
            await asyncio.sleep(random.uniform(0, 0.6))
            await getattr(cluster, fault)(processes[victim := random.randrange(2)])
            if fault == "kill":
                processes[victim] = cluster.spawn(serve)
            else:
                await asyncio.sleep(random.uniform(0.2, 2))
                await cluster.heal()
        for run_id in ids:
            await runs.result(run_id, timeout=300)
        assert await kv.get("exceeded") is None
        await all_clean(cluster, kv)


@pytest.mark.slow
def test_limits_hold_and_leak_nothing_while_workers_and_nodes_fail():
    simulate(limits_under_faults, seeds=1)

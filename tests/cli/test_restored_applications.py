"""What the manual says that a restore and a rewind do to workflows, queues and locks."""

import asyncio

import pytest

from kvstore.client import Transaction
from kvstore.recipes import Lock, LockTimeout, Queue
from kvstore.runs.keys import RunKeys, parse_timed
from kvstore.runs.records import Run, decode
from kvstore.workflows import Worker, Workflows, continue_as_new, current, step, wait_signal, workflow
from kvstore.workflows.dispatching.cron import Cron
from kvstore.workflows.dispatching.head import Due
from kvstore.workflows.dispatching.schedules import Schedules
from kvstore.workflows.metrics import WorkerMetrics
from kvstore.workflows.values.payload import PLAIN
from tests.cli.rewinds import keyspace as keyspace
from tests.cli.rewinds import moment


@pytest.fixture
def backed_up(keyspace, tmp_path):
    """Back up a keyspace, and return a function that restores it into a new one."""

    def back_up(space):
        def restore():
            copy = keyspace()
            space.ctl("restore", str(tmp_path / "backup"), "--as", copy.name)
            return copy

        space.ctl("backup", str(tmp_path / "backup"), "--only", space.name)
        return restore

    return back_up


@step
def idempotency_key() -> str:
    return current().idempotency_key


@step(transactional=True)
async def pay(txn: Transaction) -> None:
    txn.put("paid", str(int(await txn.get("paid") or 0) + 1))


@workflow
async def child() -> str:
    return await idempotency_key()


@workflow
async def order(earlier: list[str]) -> list[str]:
    if earlier:
        return [*earlier, await idempotency_key()]
    await wait_signal("go")
    await pay()
    await continue_as_new([await idempotency_key(), await child()])


@workflow(cron="0 * * * *")
async def hourly() -> None: ...


def finish(kv, run_id):
    runs = Workflows(kv)
    with Worker(kv, [order, child]):
        runs.signal(run_id, "go", None)
        return runs.result(run_id, timeout=60)


@pytest.mark.slow
def test_a_restored_run_keeps_its_keys_and_a_repeated_start_does_not(keyspace, backed_up):
    space = keyspace()
    for run_id in ("finished", "unfinished"):
        Workflows(space.kv).start(order, [], id=run_id)
    finished = finish(space.kv, "finished")
    restore = backed_up(space)
    Workflows(space.kv).start(order, [], id="later")
    unfinished, later = finish(space.kv, "unfinished"), finish(space.kv, "later")

    kv = restore().kv
    assert (Workflows(kv).result("finished", timeout=60), kv.get("paid")) == (finished, b"1")
    assert (finish(kv, "unfinished"), kv.get("paid")) == (unfinished, b"2")
    Workflows(kv).start(order, [], id="later")
    assert len({*later, *finish(kv, "later")}) == 6


@pytest.mark.slow
def test_a_rewind_repeats_steps_only_with_include_workflows(keyspace):
    space = keyspace()
    Workflows(space.kv).start(order, [], id="run")
    to = moment()
    keys = finish(space.kv, "run")
    everything = ("rewind", "--keyspace", space.name, "--all", "--to", to, "--yes")
    space.ctl(*everything)
    assert (Workflows(space.kv).describe("run").status, space.kv.get("paid")) == ("completed", None)
    space.ctl(*everything, "--include-workflows")
    assert (finish(space.kv, "run"), space.kv.get("paid")) == (keys, b"1")


def test_a_tick_has_its_former_nonce_only_after_a_restore(cluster, keyspace, backed_up):
    def advance(space, hours):
        async def run():
            async with cluster.client(keyspace=space.name) as kv:
                assert await Cron(hourly, WorkerMetrics()).advance(kv, 1, hours * 3_600 + 1)

        asyncio.run(run())
        record = space.kv.get(RunKeys(f"hourly@1970-01-01T{hours:02}:00:00Z").record)
        return record and decode(Run, record).nonce

    space, unrelated = keyspace(), keyspace()
    assert advance(space, 0) is None
    restore = backed_up(space)
    first, second = advance(space, 1), advance(space, 2)
    assert advance(restore(), 2) == second
    assert len({first, second, advance(unrelated, 2)}) == 3


def test_a_restored_queue_delivers_what_it_held_with_the_same_ids(keyspace, backed_up):
    space = keyspace()
    queue = Queue(space.kv, "jobs", visibility=0.5)
    ids = {queue.enqueue("claimed"), queue.enqueue("ready")}
    claimed = queue.claim(timeout=30)
    restore = backed_up(space)
    queue.ack(claimed)
    queue.ack(queue.claim(timeout=30))
    later = queue.enqueue("later", dedup_id="later")

    queue = Queue(restore().kv, "jobs", visibility=600)
    assert {queue.claim(timeout=30).id, queue.claim(timeout=30).id} == ids
    assert queue.claim(timeout=0) is None
    assert queue.enqueue("later", dedup_id="later") != later


def test_a_restored_lock_is_taken_until_its_lease_ends_and_tokens_rise(keyspace, backed_up):
    space = keyspace()
    with space.kv.lease(600) as lease, Lock(space.kv, "job", lease=lease):
        restore = backed_up(space)
    with Lock(space.kv, "job", ttl=600) as lock:
        last_token = lock.token

    kv = restore().kv
    with pytest.raises(LockTimeout):
        Lock(kv, "job", ttl=600).acquire(timeout=0)
    kv.revoke_lease(lease.id)
    with Lock(kv, "job", ttl=600, timeout=30) as lock:
        assert lock.token > last_token


@pytest.mark.slow
def test_a_restored_schedule_ticks_again_with_its_former_keys(keyspace, backed_up):
    def fire(space, hours):
        """Handle the schedule's key as a worker would, that many hours from its tick."""

        async def run(kv):
            (key,) = [item.key async for item in kv.scan(prefix="workflows/") if b"/fire/" in item.key]
            time, name = parse_timed(key)
            schedules = Schedules(kv, {"child": {1: child}}, WorkerMetrics(), PLAIN)
            await schedules.fire(Due(key, time + hours * 3_600_000, name, b""))

        space.kv.run(run)
        run_id = Workflows(space.kv).describe_schedule("s").last_run
        return run_id, decode(Run, space.kv.get(RunKeys(run_id).record)).nonce

    space, unrelated = keyspace(), keyspace()
    for one in (space, unrelated):
        Workflows(one.kv).schedule("s", child, cron="0 0 1 1 *")
    Workflows(space.kv).schedule("paused", child, cron="* * * * *")
    Workflows(space.kv).pause_schedule("paused")
    restore = backed_up(space)
    (run_id, nonce), copy = fire(space, 1), restore()
    assert [one.paused for one in Workflows(copy.kv).schedules()] == [True, False]
    assert fire(copy, 2) == (run_id, nonce)
    assert fire(unrelated, 1)[1] != nonce

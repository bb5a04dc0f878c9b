"""Control operations on a real node. The tests make the worker's transitions themselves, to choose their order."""

import asyncio
import itertools
from types import SimpleNamespace

import pytest
import pytest_asyncio

from kvstore.client import Invalid, Timeout, TooLarge
from kvstore.runs import control, keys, queries, store, transitions
from kvstore.runs.records import Failure, Message, Parent
from kvstore.testing import LocalCluster
from kvstore.workflows.client import Workflows
from kvstore.workflows.errors import PayloadTooLarge, RunCancelled, RunConflict, RunNotFound, RunPaused

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node():
    async with LocalCluster(nodes=1) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def kv(node):
    async with node.client() as client:
        await client.delete_range(all=True)
        yield client


async def commit(kv, plan):
    return (await kv.txn(*plan)).failed is None


async def claim(kv, run_id):
    run, plan = transitions.claim(await store.require(kv, run_id), "worker", 5)
    assert await commit(kv, plan)
    return run


def intercepted(kv, txn):
    return SimpleNamespace(get_record=kv.get_record, scan_page=kv.scan_page, txn=txn)


async def test_start_is_idempotent(kv):
    runs = Workflows(kv)
    assert await asyncio.gather(*(runs.start("w", 1, id="a") for _ in range(5))) == ["a"] * 5
    with pytest.raises(RunConflict, match="other arguments"):
        await runs.start("w", 2, id="a")
    assert (await runs.describe("a")).input == [1]
    with pytest.raises(RunConflict, match="workflow 'w', not 'other'"):
        await runs.start("other", id="a")
    assert await kv.count(prefix=keys.ROOT) == 4


async def test_an_unknown_outcome_names_the_id_to_repeat(kv, monkeypatch):
    runs, send = Workflows(kv), type(kv).txn

    async def lose_response(*arguments):
        await send(*arguments)
        raise Timeout

    with monkeypatch.context() as patch:
        patch.setattr(type(kv), "txn", lose_response)
        with pytest.raises(Timeout) as start:
            await runs.start("w")
        with pytest.raises(Timeout) as signal:
            await runs.signal(start.value.detail, "go")
    assert not await runs.signal(start.value.detail, "go", signal_id=signal.value.detail)


async def test_start_commits_with_the_transaction(kv):
    runs = Workflows(kv)

    async def abort(txn):
        await runs.start_in(txn, "w", id="b")
        raise KeyError

    with pytest.raises(KeyError):
        await kv.transact(abort)
    await kv.transact(lambda txn: asyncio.gather(*(runs.start_in(txn, "w", 1, id="a") for _ in range(2))))
    with pytest.raises(RunConflict):
        await kv.transact(lambda txn: runs.start_in(txn, "other", id="a"))
    assert [run.id for run in await runs.list()] == ["a"]
    assert await kv.count(prefix=keys.ROOT) == 4


async def test_no_interleaving_loses_a_message(kv):
    """The sender reads and writes at every possible point of claim, inbox read and suspend."""
    for reads, writes in itertools.combinations_with_replacement(range(4), 2):
        run_id, message = await Workflows(kv).start("w"), Message("signal", 6, "1", "go")
        for point in range(4):
            if point == reads:
                seen = await store.require(kv, run_id)
            while point == writes and not await commit(kv, transitions.deliver(seen, message)):
                seen = await store.require(kv, run_id)
            if point == 0:
                run = await claim(kv, run_id)
            elif point == 1:
                wake, inbox = await store.read_inbox(kv, keys.RunKeys(run_id))
            elif point == 2:
                await commit(kv, transitions.suspend(run, 7, wake=wake, until=99))
        run = (await store.require(kv, run_id)).run
        assert run.status == ("waiting", "waiting", "running", "pending")[writes]
        assert (message in inbox) == (run.status == "waiting")
        indexed = {item.key async for item in kv.scan(prefix=keys.ROOT) if item.key.endswith(run_id.encode())}
        expected = {key for key in transitions.stored_keys(run) if b"{" not in key}
        assert indexed == expected | {keys.RunKeys(run_id).started(run.created_at)}


async def test_signals_are_ordered_deduplicated_and_bounded(kv, monkeypatch):
    monkeypatch.setattr(control, "SIGNALS_MAX", 3)
    runs = Workflows(kv)
    with pytest.raises(RunNotFound):
        await runs.signal("a", "go")
    await runs.start("w", id="a")
    assert [await runs.signal("a", "go", one, signal_id=one) for one in "zzamm"] == [True, False, True, True, False]
    assert [one.value for one in (await runs.describe("a")).signals] == list("zam")
    with pytest.raises(TooLarge, match="3 signals"):
        await runs.signal("a", "go")
    with pytest.raises(PayloadTooLarge):
        await runs.signal("a", "go", bytes(65_536))
    await runs.cancel("a")
    assert not await runs.signal("a", "go", signal_id="z")
    with pytest.raises(RunConflict, match="cancelled"):
        await runs.signal("a", "go")


async def test_cancel_that_races_with_a_claim_reaches_the_owner(kv):
    runs = Workflows(kv)

    async def claim_first(*arguments):
        racing.txn = kv.txn
        await claim(kv, "a")
        return await kv.txn(*arguments)

    racing = intercepted(kv, claim_first)
    assert await control.cancel(racing, await runs.start("w", id="a"), now=6)
    run = await runs.describe("a")
    assert (run.status, run.cancel_requested) == ("running", True)


@pytest.mark.parametrize("deletes", [False, True])
async def test_ending_a_child_wakes_its_parent(kv, deletes):
    runs = Workflows(kv)
    parent = await claim(kv, await runs.start("w"))
    child = transitions.new_run("child", "w", nonce="n", now=5, parent=Parent(parent.id, parent.nonce, "1"))
    assert await commit(kv, transitions.create(child, b"\x90") | transitions.suspend(parent, 6, wake=0, until=None))
    assert await (runs.delete("child", force=True) if deletes else runs.cancel("child"))
    assert (await runs.describe(parent.id)).status == "pending"
    with pytest.raises(RunNotFound if deletes else RunCancelled):
        await runs.result("child")


async def test_result_follows_the_run(kv):
    runs = Workflows(kv)
    run = await claim(kv, await runs.start("w", id="a"))
    waiter = asyncio.create_task(runs.result("a"))
    for timeout in (0, 0.02):
        with pytest.raises(TimeoutError, match="did not finish"):
            await runs.result("a", timeout=timeout)
    await commit(kv, transitions.pause(run, 6, Failure("Changed", "code")))
    with pytest.raises(RunPaused, match="Changed: code"):
        await waiter
    await runs.retry("a")
    await commit(kv, transitions.finish(await claim(kv, "a"), "completed", 7, result=b"\x91\x01"))
    assert await runs.result("a", timeout=0, type=set[int]) == {1}


async def test_an_interrupted_delete_is_completed_by_retention(kv):
    runs, calls = Workflows(kv), itertools.count()
    run = await claim(kv, await runs.start("w", id="a"))
    await kv.put_many([(keys.RunKeys("a").entry(str(n)), b"") for n in range(1_100)])
    with pytest.raises(RunConflict, match="cancel it first"):
        await runs.delete("a")
    await commit(kv, transitions.finish(run, "failed", 6, expires_at=100))
    assert not await control.delete(kv, "a", now=99, expired_only=True)

    async def fail_midway(*arguments):
        if next(calls) == 3:
            raise Timeout
        return await kv.txn(*arguments)

    with pytest.raises(Timeout):
        await control.delete(intercepted(kv, fail_midway), "a", now=7)
    with pytest.raises(RunNotFound):
        await runs.retry("a")
    with pytest.raises(RunConflict, match="partly deleted"):
        await runs.start("w", id="a")
    assert await control.delete(kv, "a", now=7, expired_only=True)
    assert await kv.count(prefix=keys.ROOT) == 0


async def test_pages_skip_foreign_and_damaged_keys(kv, monkeypatch):
    monkeypatch.setattr(queries, "ROUND_KEYS", 2)
    runs = Workflows(kv)
    new = [transitions.new_run(f"{n:02}", "ab"[n % 2], nonce="n", now=n // 3) for n in range(60)]
    await asyncio.gather(*(control.start(kv, run, b"\x90") for run in new))
    foreign = [keys.started_prefix(3) + tail for tail in (b"", b"\xff", b"x/y", b"00000000000005/%ff")]
    foreign += [keys.RunKeys("00").record, keys.RunKeys("01").started(9), keys.RunKeys("01").entry("1")]
    await kv.put_many([(key, b"\x01junk") for key in foreign])
    await runs.cancel("02")
    pages = [await runs.list_page(limit=7)]
    while pages[-1].cursor:
        pages.append(await runs.list_page(limit=7, cursor=pages[-1].cursor))
    assert [int(run.id) for page in pages for run in page.runs] == list(range(59, 0, -1))
    assert [run.id for run in await runs.list(name="a", limit=2)] == ["58", "56"]
    assert [run.id for run in await runs.list(status="cancelled")] == ["02"]
    assert (await runs.describe("01")).truncated
    assert await runs.delete("00", force=True)
    assert await kv.count(prefix=keys.RunKeys("00").prefix) == 0
    for options in ({"cursor": "é"}, {"cursor": "abcd"}, {"status": "done"}, {"limit": 0}):
        with pytest.raises(Invalid):
            await runs.list_page(**options)

"""A run pauses rather than roll back past work whose compensation its code has not come to register."""

import asyncio
import contextlib
import logging
import random

import pytest

from jepsen import simulate
from kvstore.workflows import (
    FailRun,
    RunConflict,
    Worker,
    Workflows,
    compensate,
    current,
    publish,
    step,
    wait_signal,
    workflow,
)
from kvstore.workflows.engine.doubt import leaves_doubt
from tests.workflows.simulated import reach, serve, simulated

done, errors = [], {}


@pytest.fixture(autouse=True)
def forget():
    done.clear(), errors.clear()


class Declined(Exception):
    pass


@step(retries=1, backoff=3, no_retry=Declined)
async def act(what, seconds=0):
    await asyncio.sleep(seconds)
    if (error := errors.get(what)) is not None:
        raise error
    done.append(what)
    return {"id": what, "status": "ok"}


@step
async def undo(what):
    done.append(f"undo {what}")


async def booked(what, seconds=0):
    compensate(undo, (await act(what, seconds))["id"])


@workflow
async def saga(what):
    await booked(what)


@workflow
async def relay(what):
    await saga(what)


@workflow
async def plain(what):
    await act(what)


@workflow
async def through_a_child():
    await booked("seat")
    await plain("card")
    compensate(undo, "card")


@workflow
async def in_turn():
    await booked("seat")
    await booked("card")
    await act("mail")


@workflow
async def checks_its_result():
    if (await act("card"))["status"] != "ok":
        raise FailRun
    compensate(undo, "card")


@workflow
async def refuses_a_result():
    if await act("card") == "declined":
        raise FailRun
    compensate(undo, "card")


@workflow
async def computes():
    compensate(undo, ",".join((await act("card"))["id"]))  # the stand-in makes this raise


@workflow
async def limited():
    await booked("seat")
    async with asyncio.timeout(1):
        await booked("card")


@workflow
async def goes_on():
    await booked("seat")
    with contextlib.suppress(TimeoutError, ConnectionError, Declined):
        return await booked("card")
    raise FailRun


@workflow
async def in_a_queue():
    slots = asyncio.Semaphore(2)

    async def one(what):
        async with slots:
            await asyncio.sleep(1)
            return await act(what)

    try:
        await asyncio.gather(*map(one, ["seat", "card", *"x" * 100]))
    except Declined:
        raise FailRun from None
    compensate(undo, "all")


@workflow
async def no_saga():
    await plain(await act("card"))


@workflow
async def optional():
    await booked("seat")
    with contextlib.suppress(TimeoutError):
        await plain(await act("mail"))
    await act("lock")
    await act("card")


@workflow
async def tolerant(what):
    with contextlib.suppress(TimeoutError):
        await act("mail")
    await act(what)


@workflow
async def tolerant_child():
    await tolerant("card")
    compensate(undo, "card")


@workflow(timeout=5)
async def race():
    async def remind():
        await act("mail")
        await asyncio.sleep(60)

    tasks = [asyncio.create_task(remind()), asyncio.create_task(wait_signal("approval"))]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    compensate(undo, "card")


@workflow(timeout=5)
async def polls_its_tasks():
    async def ask():
        await act("mail")
        votes.append(await wait_signal("vote"))

    votes, tasks = [], [asyncio.create_task(ask())]
    while not votes:
        await asyncio.wait(tasks)
    compensate(undo, "card")


@workflow
async def two_groups():
    await asyncio.gather(act("mail"), act("card", 1))
    await asyncio.gather(act("seat"), act("lock"))
    compensate(undo, "seat")


@workflow
async def by_class():
    if isinstance(await act("card"), dict):
        compensate(undo, "card")


@workflow
async def by_pattern():
    match await act("card"):
        case {"status": "ok"}:
            compensate(undo, "card")


@workflow
async def group_computes():
    results = await asyncio.gather(act("seat", 2), act("card", 1))
    compensate(undo, ",".join(one["id"] for one in results))


@workflow
async def group_by_class():
    seat, card = await asyncio.gather(act("seat", 2), act("card", 1))
    if isinstance(card, dict):
        compensate(undo, seat["id"])


@workflow
async def checks_its_lookups():
    await booked("seat")
    for result in await asyncio.gather(act("price"), act("card"), return_exceptions=True):
        if isinstance(result, Exception):
            raise result


@workflow
async def passes_it_on():
    await booked("seat")
    result = await act("card")
    await publish("card", result)
    await asyncio.gather(act(result), plain(result))


@workflow
async def mixed(what):
    await booked("lock")
    await act(what)


@workflow
async def through_a_saga():
    await mixed("card")
    compensate(undo, "card")


@workflow(timeout=5)
async def race_by_class():
    async def remind():
        await act("mail")
        await asyncio.sleep(60)

    await booked("seat")
    reminder, approval = asyncio.create_task(remind()), asyncio.create_task(wait_signal("approval"))
    await asyncio.wait([reminder, approval], return_when=asyncio.FIRST_COMPLETED)
    if isinstance(approval.result(), dict):
        reminder.cancel()


@workflow
async def by_identity():
    if (await act("card")).get("error") is None:
        compensate(undo, "card")


@workflow
async def group_by_identity():
    seat, card = await asyncio.gather(act("seat", 2), act("card", 1))
    if card.get("error") is not None:
        raise FailRun
    compensate(undo, seat["id"])


@workflow
async def reports_its_lookups():
    await booked("seat")
    _, card = await asyncio.gather(act("price"), act("card", 1))
    logging.getLogger("shop").error("checked %s", card["id"])
    await publish("card", card)
    if card["status"] != "ok":
        raise FailRun
    await act("mail")


@workflow
async def gives_up(what):
    with contextlib.suppress(TimeoutError):
        return await act(what)
    raise FailRun


@workflow
async def through_a_refusal():
    await gives_up("card")
    compensate(undo, "card")


async def checked(what):
    if isinstance(await act(what), dict):
        compensate(undo, what)


@workflow
async def through_helpers():
    async def pay():
        await checked("card")

    await pay()


@workflow
async def ahead():
    for what in ("seat", "card", "mail"):
        compensate(undo, what)
        await act(what)


@workflow
async def in_finally():
    try:
        await act("card")
    finally:
        compensate(undo, "card")


@workflow
async def after_gather():
    for result in await asyncio.gather(act("seat", 2), act("card", 1)):
        compensate(undo, result["id"])


@workflow
async def after_group():
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(act("seat", 2)), group.create_task(act("card", 1))]
    compensate(undo, [task.result()["id"] for task in tasks])


@workflow
async def after_timeout():
    async with asyncio.timeout(10):
        await asyncio.gather(act("seat"), wait_signal("never"))
    compensate(undo, "seat")


@workflow
async def in_tasks():
    await asyncio.gather(booked("seat", 2), booked("card", 1), act("mail"))


@workflow
async def with_exceptions():
    names = ("seat", "card")
    for name, result in zip(names, await asyncio.gather(*map(act, names), return_exceptions=True), strict=True):
        if not isinstance(result, Exception):
            compensate(undo, name)
    await act("card")


@workflow
async def after_lookups():
    await asyncio.gather(act("price"), act("stock"))
    await asyncio.gather(act("card"), act("card"))
    compensate(undo, "card")


@workflow
async def beside_a_task():
    mail = asyncio.create_task(act("mail"))
    await booked("card", 1)
    await mail


@workflow
async def children():
    await asyncio.gather(saga("seat"), act("card", 1))


@workflow
async def grandchild():
    await relay("seat")
    await booked("lock")
    await act("card")


@workflow
async def adopts_all():
    slots = asyncio.Semaphore(1)

    async def one(what):
        async with slots:
            await saga(what)

    await asyncio.gather(one("seat"), one("lock"))
    compensate(undo, "all")
    await act("card")


@workflow
async def adopts():
    await saga("seat")
    compensate(undo, "seat")
    await saga("card")


@workflow(on_error="fail")
async def batch():
    for what in ("seat", "card"):
        await saga(what)


NO_ANSWER, REFUSED = TimeoutError("read"), ConnectionRefusedError()
CASES = [
    (in_turn, {"card": NO_ANSWER}, "step 'act' may have acted", ["seat"]),
    (in_turn, {"card": Declined()}, None, ["seat", "undo seat"]),
    (in_turn, {"card": REFUSED}, None, ["seat", "undo seat"]),
    (in_turn, {"mail": NO_ANSWER}, None, ["seat", "card", "undo card", "undo seat"]),
    (through_a_child, {"card": NO_ANSWER}, "child 'plain' may have acted", ["seat"]),
    (through_a_child, {"card": Declined()}, None, ["seat", "undo seat"]),
    (checks_its_result, {"card": NO_ANSWER}, "may have acted", []),
    (refuses_a_result, {"card": NO_ANSWER}, "may have acted", []),
    (ahead, {"card": NO_ANSWER}, "may have acted", ["seat"]),
    (ahead, {"mail": NO_ANSWER}, None, ["seat", "card", "undo mail", "undo card", "undo seat"]),
    (computes, {"card": NO_ANSWER}, "may have acted", []),
    (in_a_queue, {"card": Declined()}, "has completed beside a task", ["seat"]),
    (no_saga, {"card": NO_ANSWER}, None, []),
    (optional, {"mail": NO_ANSWER, "card": Declined()}, None, ["seat", "lock", "undo seat"]),
    (tolerant_child, {"mail": NO_ANSWER, "card": Declined()}, None, []),
    (race, {}, None, ["mail"]),
    (polls_its_tasks, {}, None, ["mail"]),
    (two_groups, {"card": Declined()}, None, ["mail"]),
    (by_class, {"card": NO_ANSWER}, "may have acted", []),
    (by_pattern, {"card": NO_ANSWER}, "may have acted", []),
    (group_computes, {"card": Declined()}, "has completed beside a task", ["seat"]),
    (group_by_class, {"card": Declined()}, "has completed beside a task", ["seat"]),
    (checks_its_lookups, {"card": Declined()}, None, ["seat", "price", "undo seat"]),
    (passes_it_on, {"card": NO_ANSWER}, None, ["seat", "undo seat"]),
    (through_a_saga, {"card": NO_ANSWER}, "child 'mixed' may have acted", ["lock", "undo lock"]),
    (race_by_class, {}, None, ["seat", "mail", "undo seat"]),
    (by_identity, {"card": NO_ANSWER}, "may have acted", []),
    (group_by_identity, {"card": Declined()}, "has completed beside a task", ["seat"]),
    (reports_its_lookups, {"card": Declined()}, None, ["seat", "price", "undo seat"]),
    (through_a_refusal, {"card": NO_ANSWER}, "child 'gives_up' may have acted", []),
    (through_helpers, {"card": NO_ANSWER}, "may have acted", []),
    (in_finally, {"card": NO_ANSWER}, None, ["undo card"]),
    (after_gather, {"card": Declined()}, "has completed beside a task", ["seat"]),
    (after_gather, {"card": Declined(), "seat": Declined()}, None, []),
    (after_group, {"card": Declined()}, "has completed beside a task", ["seat"]),
    (after_timeout, {}, "has completed beside a task", ["seat"]),
    (in_tasks, {"card": Declined()}, None, ["mail", "seat", "undo seat"]),
    (in_tasks, {"card": NO_ANSWER}, "may have acted", ["mail", "seat"]),
    (with_exceptions, {"card": Declined()}, None, ["seat", "undo seat"]),
    (after_lookups, {"card": Declined()}, None, ["price", "stock"]),
    (beside_a_task, {"card": Declined()}, None, ["mail"]),
    (children, {"card": Declined()}, "child 'saga' has completed, and dropped", ["seat"]),
    (grandchild, {"card": Declined()}, "child 'relay' has completed, and dropped", ["seat", "lock"]),
    (adopts, {"card": Declined()}, None, ["seat", "undo seat"]),
    (adopts_all, {"card": Declined()}, None, ["seat", "lock", "undo all"]),
    (batch, {"card": Declined()}, None, ["seat"]),
]


@pytest.mark.parametrize(("flow", "failing", "reason", "effects"), CASES, ids=lambda one: getattr(one, "name", ""))
def test_a_run_pauses_exactly_if_its_rollback_would_leave_work_behind(flow, failing, reason, effects):
    @simulated
    async def check(cluster, kv, runs):
        errors.update(failing)
        async with Worker(kv, [flow, saga, relay, plain, tolerant, mixed, gives_up]):
            await runs.start(flow, id="r")
            await asyncio.sleep(20)
            run = await runs.describe("r")
        assert (run.status, done) == ("paused" if reason else "failed", effects), run.error
        assert (reason or "") in run.error.message

    check()


@pytest.mark.parametrize("flow", [in_turn, through_a_child, limited, goes_on], ids=lambda flow: flow.name)
def test_the_doubt_lasts_through_retries_until_the_step_is_answered(flow):
    @simulated
    async def check(cluster, kv, runs):
        errors["card"] = NO_ANSWER
        async with Worker(kv, [flow, plain]):
            await runs.start(flow, id="r")
            for next_error in (REFUSED, Declined()):
                await asyncio.sleep(20)
                assert ((await runs.describe("r")).status, done) == ("paused", ["seat"])
                errors["card"] = next_error
                await runs.retry("r")
            await reach(cluster, runs, "r", "failed")
        assert done == ["seat", "undo seat"]

    check()


@simulated
async def test_a_retry_keeps_the_idempotency_key_and_a_fork_needs_force(cluster, kv, runs):
    @step(retries=0, timeout=1)
    async def charge():
        done.append(current().idempotency_key)
        await asyncio.sleep(5 if len(done) == 1 else 0)

    @workflow
    async def flow():
        await charge()
        compensate(undo, "card")

    async with Worker(kv, [flow]):
        await reach(cluster, runs, await runs.start(flow, id="r"), "paused")
        with pytest.raises(RunConflict, match="new idempotency key"):
            await runs.fork("r", from_step="charge")
        await runs.retry("r")
        await runs.result("r")
    assert done == [done[0]] * 2


@simulated
async def test_only_force_ends_a_run_that_is_cancelled_between_unanswered_attempts(cluster, kv, runs):
    errors["card"] = NO_ANSWER
    async with Worker(kv, [in_turn]):
        await reach(cluster, runs, await runs.start(in_turn, id="r"), "waiting")
        for request in (runs.cancel, runs.cancel, runs.retry):
            await request("r")
            await reach(cluster, runs, "r", "paused")
        assert done == ["seat"]
        await runs.cancel("r", force=True)
        await reach(cluster, runs, "r", "cancelled")
    assert done == ["seat", "undo seat"]


@simulated
async def test_an_attempt_whose_worker_has_died_may_have_acted(cluster, kv, runs):
    @workflow
    async def flow():
        await booked("card", 5)

    process = cluster.spawn(serve, cluster, flow)
    await reach(cluster, runs, await runs.start(flow, id="r"), "running")
    await asyncio.sleep(1)
    await cluster.kill(process)
    errors["card"] = REFUSED
    async with Worker(kv, [flow]):
        await asyncio.sleep(30)
    assert (await runs.describe("r")).error.type == "MissingCompensation"


@simulated
async def test_corrected_code_may_replace_the_step_that_is_in_doubt(cluster, kv, runs):
    @workflow(name="in_turn")
    async def corrected():
        await booked("seat")
        await undo("card")

    errors["card"] = NO_ANSWER
    async with Worker(kv, [in_turn]):
        await reach(cluster, runs, await runs.start(in_turn, id="r"), "paused")
    async with Worker(kv, [corrected]):
        await runs.retry("r")
        await runs.result("r")
    assert done == ["seat", "undo card"]


@simulated
async def test_a_retry_settles_the_doubt_of_a_paused_run_that_has_been_cancelled(cluster, kv, runs):
    errors["card"] = NO_ANSWER
    async with Worker(kv, [in_turn]):
        await reach(cluster, runs, await runs.start(in_turn, id="r"), "paused")
        await runs.cancel("r")
        await reach(cluster, runs, "r", "paused")
        errors.clear()
        await runs.retry("r")
        await reach(cluster, runs, "r", "cancelled")
    assert done == ["seat", "card", "undo card", "undo seat"]


@simulated
async def test_a_retry_does_not_go_back_to_a_step_whose_error_the_code_has_passed(cluster, kv, runs):
    @workflow
    async def flow():
        with contextlib.suppress(TimeoutError):
            await booked("lock")
        await booked("seat")
        await act("card")

    errors.update(lock=NO_ANSWER, card=Declined())
    async with Worker(kv, [flow]):
        await reach(cluster, runs, await runs.start(flow, id="r"), "paused")
        errors.clear()
        await runs.retry("r")
        await runs.result("r")
    assert done == ["seat", "card"]


@simulated
async def test_a_run_whose_tasks_have_a_bug_is_rolled_back_by_its_cancellation(cluster, kv, runs):
    async def faulty(what):
        return (await act(what))["misspelt"]

    @workflow
    async def flow():
        await booked("seat")
        await asyncio.gather(faulty("price"), faulty("stock"))

    async with Worker(kv, [flow]):
        await reach(cluster, runs, await runs.start(flow, id="r"), "paused")
        await runs.cancel("r")
        await reach(cluster, runs, "r", "cancelled")
    assert done[-1] == "undo seat"


@simulated
async def test_a_fork_needs_force_for_a_step_in_doubt_that_the_rollback_has_left(cluster, kv, runs):
    errors["mail"] = NO_ANSWER
    async with Worker(kv, [in_turn]):
        await reach(cluster, runs, await runs.start(in_turn, id="r"), "failed")
        with pytest.raises(RunConflict, match="may have acted"):
            await runs.fork("r", from_step=1)


@pytest.mark.parametrize("paying", [booked, saga], ids=["step", "child"])
def test_a_fork_needs_force_to_repeat_a_later_step_that_has_a_compensation(paying):
    @workflow(name="order")
    async def order():
        await act("quote")
        await paying("card")
        await act("ship")
        await act("mail")

    @simulated
    async def check(cluster, kv, runs):
        async with Worker(kv, [order, saga]):
            await runs.result(await runs.start(order, id="r"))
            done.clear()
            with pytest.raises(RunConflict, match="would also repeat"):
                await runs.fork("r", from_step=1)
            await runs.result(await runs.fork("r", from_step=3))
            await runs.result(await runs.fork("r", from_step=1, force=True))
        assert done == ["ship", "mail", "quote", "card", "ship", "mail"]

    check()


@pytest.mark.parametrize("way_on", ["retry", "cancel"])
def test_corrected_code_rolls_the_paused_run_back(way_on):
    @workflow(name="after_gather")
    async def corrected():
        await asyncio.gather(booked("seat", 2), booked("card", 1))

    @simulated
    async def check(cluster, kv, runs):
        errors["card"] = Declined()
        async with Worker(kv, [after_gather]):
            await reach(cluster, runs, await runs.start(after_gather, id="r"), "paused")
        async with Worker(kv, [corrected]):
            await getattr(runs, way_on)("r")
            await reach(cluster, runs, "r", "failed")
        assert done == ["seat", "undo seat"]

    check()


def test_the_search_has_no_effect_and_logs_nothing(caplog):
    @workflow
    async def flow():
        result = await act("card")
        logging.getLogger("shop").error("paid %s", result)
        compensate(undo, result)
        while result:  # only a stand-in gets here
            result = result.next

    @simulated
    async def check(cluster, kv, runs):
        errors["card"] = NO_ANSWER
        async with Worker(kv, [flow]):
            await runs.start(flow, id="r")
            await asyncio.sleep(20)
            assert "may have acted" in (await runs.describe("r")).error.message

    check()
    assert not done
    assert "may have acted" in caplog.text
    assert "paid <" not in caplog.text


def test_random_sagas_are_complete_undone_or_paused():
    def generate(seed):
        rng = random.Random(seed)
        stages = [[f"{at}.{one}" for one in range(rng.randint(1, 3))] for at in range(rng.randint(1, 3))]
        styles = [rng.choice(["task", "after", "child"]) for _ in stages]
        waits = {name: rng.random() for names in stages for name in names}

        @workflow(name=f"random {seed}")
        async def flow():
            for names, style in zip(stages, styles, strict=True):
                calls = {"task": booked, "after": act, "child": lambda name, _: saga(name)}[style]
                await asyncio.gather(*(calls(name, waits[name]) for name in names))
                for name in names if style != "task" else ():
                    compensate(undo, name)
            await wait_signal("never")

        return flow, {rng.choice(list(waits)): rng.choice([Declined(), REFUSED])}, rng.choice([0.5, 1.5, 8])

    async def check(cluster):
        statuses = set()
        async with cluster.client() as kv:
            runs = Workflows(kv)
            for flow, failing, cancel_after in map(generate, range(30)):
                done.clear(), errors.clear(), errors.update(failing)
                async with Worker(kv, [flow, saga]):
                    run_id = await runs.start(flow)
                    await asyncio.sleep(cancel_after)
                    await runs.cancel(run_id)
                    await asyncio.sleep(3)
                    statuses.add(status := (await runs.describe(run_id)).status)
                left = {one for one in done if not one.startswith("undo") and f"undo {one}" not in done}
                assert bool(left) == (status == "paused"), (flow.name, status, done)
        assert statuses == {"paused", "failed", "cancelled"}

    simulate(check, seeds=1, faults=False, time_limit=3_600)


def chained(*kinds):
    error = None
    for kind in reversed(kinds):
        outer = type(kind, (Exception,), {})() if isinstance(kind, str) else kind()
        outer.__context__, error = error, outer
    return error


@pytest.mark.parametrize(
    ("kinds", "expected"),
    [
        ([BrokenPipeError], True),
        (["ReadTimeout"], True),
        (["ServerDisconnectedError"], True),
        (["PaymentError", "ProtocolError", ConnectionResetError], True),
        (["ConnectionError", "MaxRetryError", ConnectionRefusedError], False),
        (["ReadTimeout", ConnectionRefusedError], True),
        (["ChunkedEncodingError", "ProtocolError", "IncompleteRead"], True),
        (["ConnectTimeout", TimeoutError], False),
        ([ValueError], False),
    ],
)
def test_an_error_leaves_doubt_if_a_request_was_sent_and_not_answered(kinds, expected):
    assert leaves_doubt(chained(*kinds)) is expected

"""A step's or child's error, a timeout or FailRun fails a run. Any other exception pauses it."""

import asyncio
import itertools

import pytest

from kvstore.workflows import Cancelled, FailRun, RunConflict, compensate, sleep, step, wait_signal, workflow
from tests.workflows.driver import driven

done = []


@pytest.fixture(autouse=True)
def forget():
    done.clear()


@step(retries=0)
async def do(what, seconds=0):
    await asyncio.sleep(seconds)
    if what == "fail":
        raise ConnectionError
    done.append(what)


def typo():
    if "corrected" not in done:
        raise AttributeError("driver_id")


def refunded(code):
    @workflow
    async def order():
        compensate(do, "refund")
        await code()

    return order


async def step_error():
    await do("fail")


async def translated_error():
    try:
        await do("fail")
    except ConnectionError as error:
        raise LookupError from error


async def error_in_a_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(translated_error())
        group.create_task(sleep(100))


async def signal_timeout():
    await wait_signal("never", timeout=1)


async def block_timeout():
    async with asyncio.timeout(1):
        await sleep(100)


async def deliberate():
    raise FailRun("declined")


@pytest.mark.parametrize(
    "code", [step_error, translated_error, error_in_a_group, signal_timeout, block_timeout, deliberate]
)
@driven
async def test_an_error_rolls_the_run_back(driver, code):
    record = await driver.execute(await driver.start(order := refunded(code)), order)
    assert (record.status, done) == ("failed", ["refund"])


async def after_a_wait():
    await sleep(100)
    typo()
    await do("pay")


async def in_a_handler():
    try:
        await do("fail")
    except ConnectionError:
        typo()
        await do("pay")


async def in_a_timeout():
    async with asyncio.timeout(600):
        await after_a_wait()


async def beside_a_step_in_a_group():
    async def buggy():
        await sleep(1)
        typo()

    async def other():
        await do("slow", 3)
        await do("pay")

    async with asyncio.TaskGroup() as group:
        group.create_task(buggy())
        group.create_task(other())


async def beside_a_retry_in_a_group():
    @step(retries=None, backoff=30)
    async def pay():
        typo()
        done.append("pay")

    async with asyncio.TaskGroup() as group:
        group.create_task(pay())
        await sleep(1)
        typo()


async def in_a_step():
    await step(typo)()
    await do("pay")


async def in_the_arguments_of_a_step():
    await (do("pay") if "corrected" in done else do())


@pytest.mark.parametrize(
    "code",
    [
        *(after_a_wait, in_a_handler, in_a_timeout, beside_a_step_in_a_group, beside_a_retry_in_a_group),
        *(in_a_step, in_the_arguments_of_a_step),
    ],
)
@driven
async def test_a_bug_pauses_the_run_until_it_is_corrected(driver, code):
    run_id = await driver.start(order := refunded(code))
    for _ in range(2):
        assert (await driver.execute(run_id, order)).status == "paused"
        driver.skipped += 86_400
        await driver.retry(run_id)
    done.append("corrected")
    assert (await driver.execute(run_id, order)).status == "completed"
    assert [one for one in done if one != "slow"] == ["corrected", "pay"]
    assert done.count("slow") <= 1


@driven
async def test_a_run_whose_cleanup_followed_a_bug_continues_only_by_force(driver):
    async def code():
        try:
            await after_a_wait()
        finally:
            await do("unlock")

    run_id = await driver.start(order := refunded(code))
    assert (await driver.execute(run_id, order)).status == "paused"
    done.append("corrected")
    with pytest.raises(RunConflict, match="ran step 'do' after its failure"):
        await driver.retry(run_id)
    await driver.retry(run_id, force=True)
    assert (await driver.execute(run_id, order)).status == "completed"
    assert done == ["unlock", "corrected", "pay", "unlock"]


@pytest.mark.parametrize("forward", ["transfer", "pay"])
@driven
async def test_corrected_code_does_not_take_the_cleanup_after_a_bug_for_its_own_call(driver, forward):
    async def code():
        try:
            typo()
            await do(forward)
        except Exception:
            await do("transfer")
            raise

    await driver.execute(run_id := await driver.start(order := refunded(code)), order)
    done.append("corrected")
    await driver.cancel(run_id)
    assert (await driver.execute(run_id, order)).status == "paused"
    await driver.retry(run_id, force=True)
    assert ((await driver.execute(run_id, order)).status, done) == ("cancelled", ["transfer", "corrected", "refund"])


@pytest.mark.parametrize("force", [False, True])
@driven
async def test_a_paused_run_that_is_cancelled_rolls_back_although_corrected_code_would_complete(driver, force):
    async def code():
        await do("pay")
        typo()

    for _ in driver.faults(("crash after",)):
        done.clear()
        await driver.execute(run_id := await driver.start(order := refunded(code)), order)
        done.append("corrected")
        await driver.cancel(run_id, force=force)
        assert ((await driver.execute(run_id, order)).status, done[-1]) == ("cancelled", "refund")


@pytest.mark.parametrize("then", ["retry", "cancel"])
@driven
async def test_a_bug_in_a_group_rolls_back_no_child(driver, then):
    @workflow
    async def child():
        compensate(do, "undo child")
        await wait_signal("go")

    async def code():
        async with asyncio.TaskGroup() as group:
            group.create_task(child())
            group.create_task(after_a_wait())

    run_id = await driver.start(order := refunded(code))
    assert (await driver.execute(run_id, order)).status == "paused"
    child_id = (await driver.journal(run_id))["1.1"].ref
    assert (await driver.execute(child_id, child)).status == "waiting"
    if then == "retry":
        done.append("corrected")
        await driver.signal(child_id, "go")
    await getattr(driver, then)(run_id)
    ended = [(await driver.execute(*one)).status for one in ((run_id, order), (child_id, child), (run_id, order))]
    expected = ("completed", ["corrected", "pay"]) if then == "retry" else ("cancelled", ["undo child", "refund"])
    assert (ended[-1], done) == expected


@driven
async def test_a_group_whose_exception_is_caught_cancels_its_children(driver):
    @workflow
    async def child():
        await wait_signal("go")

    async def code():
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(child())
                group.create_task(after_a_wait())
        except* AttributeError:
            await do("handled")

    await driver.execute(run_id := await driver.start(order := refunded(code)), order)
    assert (await driver.record((await driver.journal(run_id))["1.1"].ref)).status == "cancelled"
    assert ((await driver.record(run_id)).status, done) == ("completed", ["handled"])


@pytest.mark.parametrize("then", ["retry", "force"])
@driven
async def test_a_bug_in_the_handler_of_a_cancellation_pauses_the_run(driver, then):
    async def code():
        try:
            await wait_signal("never")
        except Cancelled:
            typo()
            await do("notify")
            raise

    await driver.execute(run_id := await driver.start(order := refunded(code)), order)
    await driver.cancel(run_id)
    assert ((await driver.execute(run_id, order)).status, done) == ("paused", [])
    if then == "retry":
        done.append("corrected")
    await (driver.retry(run_id) if then == "retry" else driver.cancel(run_id, force=True))
    assert (await driver.execute(run_id, order)).status == "cancelled"
    assert done == ["corrected", "notify"] * (then == "retry") + ["refund"]


@driven
async def test_an_input_that_the_worker_cannot_read_pauses_the_run(driver):
    @workflow(name="pay")
    async def old(amount: int):
        return amount

    @workflow(name="pay")
    async def new(amount: int, currency: str):
        return [amount, currency]

    record = await driver.execute(run_id := await driver.start(new, 5, "EUR"), old)
    assert (record.status, record.error.type) == ("paused", "PayloadError")
    await driver.retry(run_id)
    await driver.execute(run_id, new)
    assert await driver.result(run_id) == [5, "EUR"]


@driven
async def test_unlimited_retries_keep_within_their_longest_pause(driver):
    @step(retries=None, max_backoff=60)
    async def patient():
        done.append(driver.time())
        if len(done) < 20:
            raise ConnectionError

    await driver.complete(refunded(patient))
    assert [round(later - earlier) for earlier, later in itertools.pairwise(done[8:])] == [60] * 11


@pytest.mark.parametrize("options", [{"retries": None, "backoff": 0}, {"max_backoff": 0}, {"retries": -1}])
def test_retries_that_cannot_work_are_refused(options):
    with pytest.raises(ValueError, match=r"backoff|retries"):
        step(typo, **options)

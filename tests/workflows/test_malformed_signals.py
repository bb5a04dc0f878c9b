"""A signal that does not fit its type stays unread, and never fails a run."""

import asyncio
from dataclasses import dataclass

import pytest
from msgspec.structs import replace

from kvstore.runs import control, queries, transitions
from kvstore.workflows import (
    PayloadError,
    RunConflict,
    Worker,
    Workflows,
    compensate,
    sleep,
    step,
    wait_signal,
    workflow,
)
from kvstore.workflows.values import payload
from tests.workflows.driver import driven
from tests.workflows.simulated import reach, simulated


@dataclass
class Approval:
    by: str


@step
async def undo():
    pass


@workflow
async def order():
    compensate(undo)
    approval = await wait_signal("approved", 3600, type=Approval)
    await sleep(5)
    return approval.by


async def signals(driver, run_id):
    return [(one.consumed, bool(one.rejected)) for one in (await queries.describe(driver.kv, run_id)).signals]


@driven
async def test_the_run_takes_the_next_signal_whatever_write_fails(driver):
    for _ in driver.faults():
        run_id = await driver.start(order)
        for value in ({"By": "typo"}, None, {"by": "ada"}):
            await driver.signal(run_id, "approved", value)
        await driver.execute(run_id, order)
        assert await driver.result(run_id) == "ada"
        assert await signals(driver, run_id) == [(False, True), (False, True), (True, False)]


@driven
async def test_a_rejection_is_reported_once_and_keeps_the_deadline(driver, caplog):
    run_id = await driver.start(order)
    deadline = (await driver.execute(run_id, order, timers=False)).due_at
    driver.skipped += 1000
    await control.signal(driver.kv, run_id, "approved", payload.encode(7), signal_id="s", now=driver.now())
    record = await driver.execute(run_id, order, timers=False)
    assert record.status == "waiting"
    assert (await driver.journal(run_id))["1"].due_at == deadline
    assert "cannot be read as" in (await queries.describe(driver.kv, run_id)).signals[0].rejected
    with pytest.raises(RunConflict, match="rejected the signal with this id"):
        await control.signal(driver.kv, run_id, "approved", payload.encode({}), signal_id="s", now=driver.now())
    assert (await driver.execute(run_id, order)).error.type == "TimeoutError"
    assert caplog.text.count("rejected the signal") == 1


@driven
async def test_a_signal_goes_to_the_wait_that_it_fits(driver):
    @workflow
    async def flow():
        return await asyncio.gather(wait_signal("s", type=int), wait_signal("s", type=str))

    run_id = await driver.start(flow)
    for value in ([], "text", 1):
        await driver.signal(run_id, "s", value)
    await driver.execute(run_id, flow)
    assert await driver.result(run_id) == [1, "text"]


@driven
async def test_a_wait_that_had_timed_out_rejects_nothing(driver):
    @workflow
    async def flow():
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(wait_signal("s", type=int), 10)
        return await wait_signal("s", type=str)

    run_id = await driver.start(flow)
    await driver.execute(run_id, flow, timers=False)
    driver.skipped += 20
    await driver.signal(run_id, "s", "late")
    await driver.execute(run_id, flow)
    assert await driver.result(run_id) == "late"


@driven
async def test_a_type_that_changes_after_the_signal_was_consumed_pauses(driver):
    def deployed(kind):
        @workflow(name="flow")
        async def flow():
            compensate(undo)
            await wait_signal("s", type=kind)
            await wait_signal("end")

        return flow

    run_id = await driver.start(deployed(int))
    await driver.signal(run_id, "s", 1)
    await driver.execute(run_id, deployed(int))
    await driver.signal(run_id, "end")
    assert "Restore the type" in (await driver.execute(run_id, deployed(str))).error.message
    await driver.retry(run_id)
    assert (await driver.execute(run_id, deployed(int))).status == "completed"


@driven
async def test_an_unusable_type_pauses_and_keeps_the_signal(driver):
    @workflow
    async def flow():
        compensate(undo)
        await wait_signal("s", type=dict[str, "Undefined"])  # noqa: F821

    run_id = await driver.start(flow)
    await driver.signal(run_id, "s", {"a": 1})
    assert (await driver.execute(run_id, flow)).status == "paused"
    assert await signals(driver, run_id) == [(False, False)]


@driven
async def test_input_that_does_not_fit_has_no_effect(driver):
    @workflow
    async def flow(approval: Approval):
        compensate(undo)

    run_id = await driver.start(flow, {"By": "typo"})
    assert (await driver.execute(run_id, flow)).error.type == "PayloadError"
    assert not await driver.journal(run_id)


@driven
async def test_a_run_of_the_previous_release_still_sees_the_error(driver):
    @workflow
    async def flow():
        try:
            return await wait_signal("s", type=int)
        except PayloadError:
            await sleep(5)
            return "caught"

    run = replace(transitions.new_run("old", "flow", nonce="n", now=driver.now()), rules=0)
    await control.start(driver.kv, run, payload.encode([]))
    await driver.signal("old", "s", "text")
    await driver.execute("old", flow)
    assert await driver.result("old") == "caught"


class Xor:
    def __init__(self, key):
        self.encode = self.decode = lambda data: bytes(byte ^ key for byte in data)


@simulated
async def test_a_signal_that_cannot_be_decrypted_pauses_and_is_kept(cluster, kv, runs):
    sender = Workflows(kv, codec=Xor(1))
    async with Worker(kv, [order]):
        for run_id in ("kept", "cancelled"):
            await runs.start(order, id=run_id)
            await sender.signal(run_id, "approved", Approval("ada"))
            await reach(cluster, runs, run_id, "paused")
        await runs.cancel("cancelled")
        await reach(cluster, runs, "cancelled", "cancelled")
        assert (await runs.describe("cancelled")).timeline[-1].kind == "compensation"
    async with Worker(kv, [order], codec=Xor(1)):
        await runs.retry("kept")
        assert await sender.result("kept") == "ada"


@dataclass
class Refusal:
    by: str
    reason: str = ""


@dataclass
class UrgentApproval(Approval):
    pass


@pytest.mark.parametrize("sent", [Refusal("ada"), {"$type": "Refusal", "by": "ada"}])
@driven
async def test_a_signal_goes_to_the_parallel_wait_for_its_class(driver, sent):
    @workflow
    async def flow():
        waits = [asyncio.create_task(wait_signal("decided", type=kind)) for kind in (Approval, Refusal)]
        done, _ = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        return type(done.pop().result()).__name__

    run_id = await driver.start(flow)
    await driver.signal(run_id, "decided", sent)
    await driver.execute(run_id, flow)
    assert await driver.result(run_id) == "Refusal"
    assert await signals(driver, run_id) == [(True, False)]


@driven
async def test_json_that_names_another_class_is_rejected(driver):
    run_id = await driver.start(order)
    for name, by in (("Refusal", "bo"), ("Approval", "ada")):
        await driver.signal(run_id, "approved", {"$type": name, "by": by})
    await driver.execute(run_id, order)
    assert await driver.result(run_id) == "ada"
    assert "was sent as 'Refusal'" in (await queries.describe(driver.kv, run_id)).signals[0].rejected


@pytest.mark.parametrize("name", ["UrgentApproval", "NoSuchClass", "Shop.Approval, Shop", 7])
@driven
async def test_json_may_name_a_subclass_or_a_class_of_another_language(driver, name):
    run_id = await driver.start(order)
    await driver.signal(run_id, "approved", {"$type": name, "by": "ada"})
    await driver.execute(run_id, order)
    assert await driver.result(run_id) == "ada"


@driven
async def test_a_senders_own_class_is_read_by_its_fields_only_without_strict(driver):
    @dataclass
    class ApprovalForm:
        by: str

    lenient = workflow(order.function, strict=False)
    for flow, sent in ((lenient, ApprovalForm("ada")), (order, UrgentApproval("ada"))):
        run_id = await driver.start(flow)
        await driver.signal(run_id, "approved", sent)
        await driver.execute(run_id, flow)
        assert await driver.result(run_id) == "ada"
    await driver.signal(run_id := await driver.start(order), "approved", ApprovalForm("ada"))
    assert "ApprovalForm arrives as Approval" in (await driver.execute(run_id, order)).error.message


@dataclass(frozen=True)
class Seat:
    row: int


@dataclass
class Seating:
    guests: dict[Seat, str]


@driven
async def test_a_signal_may_have_instances_as_keys(driver):
    @workflow
    async def flow():
        return (await wait_signal("seated", type=Seating)).guests[Seat(3)]

    run_id = await driver.start(flow)
    await driver.signal(run_id, "seated", Seating({Seat(3): "ada"}))
    await driver.execute(run_id, flow)
    assert await driver.result(run_id) == "ada"

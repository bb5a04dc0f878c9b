"""Each rule for values: a run pauses until it is mended, unless `strict` is off or an earlier release began it."""

import asyncio
import dataclasses
import enum
import os
import subprocess
import sys
import threading
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any, TypedDict
from uuid import uuid4

import msgspec
import pydantic
import pytest

from kvstore.runs import control, records, transitions
from kvstore.runs.keys import RunKeys
from kvstore.runs.rules import RELEASE
from kvstore.workflows import (
    PayloadError,
    RunPaused,
    Worker,
    compensate,
    continue_as_new,
    current,
    definitions,
    sleep,
    step,
    wait_signal,
    workflow,
)
from kvstore.workflows.values import copies
from tests.workflows.driver import driven
from tests.workflows.payloads import TOKYO, Cat, Money, MoneyConverter, No, Xor, Yes, as_of_0_6
from tests.workflows.payloads import signature as signature_of
from tests.workflows.samples import PRICE, Loose, Priced, fetching
from tests.workflows.simulated import reach, simulated

VOTE = Yes("a")  # only a hint restores it


class Colour(enum.Enum):
    RED = "red"


class Named(TypedDict):
    name: str


class Row(Named):
    count: int


CHANGES = [
    ({"vote": VOTE}, dict, dict[str, Yes], " at ['vote']: Yes arrives as dict"),
    ({"a": Colour.RED, "b": "1"}, dict, dict[str, Colour | str], " at ['a']: Colour arrives as str"),
    ({Colour.RED: 1}, dict, dict[Colour, int], " at [...]: Colour arrives as str"),
    ({Colour.RED}, set, set[Colour], " at [...]: Colour arrives as str"),
    (Colour.RED, str, Colour, ": Colour arrives as str"),
    ([Yes("a"), No("b")], Any, list[Yes | No], " at [0]: Yes arrives as dict"),
    (Cat(name="a"), dict, Cat, ": Cat arrives as dict"),
    (No("a"), Yes, No, ": No arrives as Yes"),
    ({"name": "a", "count": 1}, Named, Row, " at ['count']: it is lost"),
]


@pytest.mark.parametrize(("value", "wrong", "right", "problem"), CHANGES)
@driven
async def test_a_result_that_changes_pauses_until_its_hint_restores_it(driver, value, wrong, right, problem):
    effects, seen = [], []
    run_id = await driver.start(flow := fetching(value, wrong, effects, seen))
    for _ in range(2):
        run = await driver.execute(run_id, flow)
        assert (run.status, seen) == ("paused", [])
        assert run.error.message.startswith(f"the result of step 'fetch' changes{problem}. Make its type hint")
        await driver.retry(run_id)
    assert (await driver.execute(run_id, fetching(value, right, effects, seen))).status == "completed"
    assert (repr(seen), effects) == (repr([value] * 2), [1])


@pytest.mark.parametrize(("value", "wrong", "right", "problem"), CHANGES)
@driven
async def test_without_strict_the_run_goes_on_with_what_arrives(driver, value, wrong, right, problem):
    await driver.complete(fetching(value, wrong, [], seen := [], strict=False))
    signature = signature_of(wrong)
    assert seen == [signature.decode_result(signature.encode_result(value))] * 2


@pytest.mark.parametrize(
    ("value", "hint"),
    [
        (1, float),
        (float("nan"), float),
        ([float("nan"), PRICE], list[float | Decimal]),
        ({"price": "1.5"}, Priced),
        ({"name": "a"}, Cat),
        ([1, 2], tuple[int, int]),
        ({"a": [TOKYO]}, Any),
        ((Priced(PRICE), 1), tuple[Priced, float]),
        (None, None),
    ],
)
@driven
async def test_faithful_values_and_validated_data_pass(driver, value, hint):
    assert await driver.complete(fetching(value, hint, [], [])) is None


@pytest.mark.parametrize("transactional", [False, True])
@driven
async def test_no_fault_loses_the_pause_or_repeats_a_stored_step(driver, transactional):
    for _ in driver.faults():
        effects, seen = [], []
        wrong, right = (fetching(VOTE, hint, effects, seen, transactional=transactional) for hint in (Any, Yes))
        run_id = await driver.start(wrong)
        assert ((await driver.execute(run_id, wrong)).status, seen) == ("paused", [])
        effects.clear()
        await driver.retry(run_id)
        await driver.execute(run_id, right)
        assert (set(map(repr, seen)), effects) == ({repr(VOTE)}, [])


def pricing(hint, effects, *durations):
    @step
    async def price(index: int) -> hint:
        effects.append(index)
        if durations[index]:
            await asyncio.sleep(durations[index])
        return VOTE if index != 1 else None

    @workflow
    async def flow() -> list[str]:
        return list(map(repr, await asyncio.gather(*map(price, range(len(durations))))))

    return flow


@pytest.mark.parametrize(
    ("durations", "repeated"), [((0, 0, 0, 0), []), ((0, 3, 1, 2), []), ((2, 0, 2, 5), []), ((0, 1, 2, 45), [3])]
)
@driven
async def test_parallel_steps_end_before_the_pause_and_are_not_repeated(driver, durations, repeated):
    run_id = await driver.start(wrong := pricing(Any, effects := [], *durations))
    for _ in range(2):
        assert (await driver.execute(run_id, wrong)).status == "paused"
        await driver.retry(run_id)
    await driver.execute(run_id, pricing(Yes | None, effects, *durations))
    assert await driver.result(run_id) == list(map(repr, [VOTE, None, VOTE, VOTE]))
    assert effects == [0, 1, 2, 3, *repeated]


@driven
async def test_parallel_results_are_restored_after_any_fault(driver):
    for _ in driver.faults():
        run_id = await driver.start(wrong := pricing(Any, [], 0, 2, 1))
        assert (await driver.execute(run_id, wrong)).status == "paused"
        await driver.retry(run_id)
        await driver.execute(run_id, pricing(Yes | None, [], 0, 2, 1))
        assert await driver.result(run_id) == list(map(repr, [VOTE, None, VOTE]))


@driven
async def test_another_wrong_hint_does_not_mend_it_and_only_leaving_strict_accepts_it(driver):
    run_id = await driver.start(fetching(VOTE, dict, [], seen := []))
    for hint in (dict, dict[str, str], No):
        run = await driver.execute(run_id, fetching(VOTE, hint, [], seen))
        assert "Yes arrives as dict" in run.error.message
        assert "turn `strict` off" in run.error.message
        await driver.retry(run_id)
    assert (await driver.execute(run_id, fetching(VOTE, dict, [], seen, strict=False))).status == "completed"


@driven
async def test_a_field_of_an_instance_is_named(driver):
    flow = fetching([Loose(VOTE)], list[Loose], [], [])
    run = await driver.execute(await driver.start(flow), flow)
    assert "changes at [0].price: Yes arrives as dict" in run.error.message


@driven
async def test_the_result_of_a_compensation_does_not_stop_a_rollback(driver):
    @step
    async def undo():
        return VOTE

    @workflow
    async def flow():
        compensate(undo)
        raise KeyError

    assert (await driver.execute(await driver.start(flow), flow)).error.type == "KeyError"


@pytest.mark.parametrize("how", ["result", "child", "continue"])
@driven
async def test_what_workflow_code_writes_is_checked_even_if_it_catches_everything(driver, how):
    @workflow
    async def child(price): ...

    @workflow
    async def flow(price=None):
        try:
            if how != "result":
                await (child if how == "child" else continue_as_new)(VOTE)
        except Exception:
            return None
        return VOTE

    run = await driver.execute(run_id := await driver.start(flow), flow)
    subject = {"result": "the result of workflow 'flow'", "child": "argument 'price' of workflow 'child'"}
    assert run.error.message.startswith(subject.get(how, "argument 'price' of workflow 'flow'") + " changes: Yes")
    assert (run.status, await driver.journal(run_id)) == ("paused", {})


@driven
async def test_the_check_of_a_result_needs_no_guard(driver):
    @workflow
    async def flow() -> datetime:
        return TOKYO

    assert (await driver.execute(run_id := await driver.start(flow), flow)).status == "completed"
    assert RELEASE not in await driver.journal(run_id)


def taking(hint, **options):
    async def flow(order) -> str:
        return repr([order, await wait_signal("go", type=hint)])

    flow.__annotations__["order"] = hint
    return workflow(flow, **options)


@simulated
async def test_a_start_is_refused_and_a_start_by_name_pauses(cluster, kv, runs):
    wrong, right, order = taking(dict), taking(dict[str, Yes]), {"price": VOTE}
    with pytest.raises(PayloadError, match=r"argument 'order' of workflow 'flow' changes at \['price'\]"):
        await runs.start(wrong, order)
    await runs.start("flow", order, id="input")
    await runs.start("flow", {}, id="signal")
    async with Worker(kv, [wrong]):
        for run_id, subject in (("input", "argument 'order'"), ("signal", "signal 'go'")):
            await runs.signal(run_id, "go", order)
            with pytest.raises(RunPaused, match=rf"{subject}.* changes at \['price'\]: Yes arrives as dict"):
                await runs.result(run_id)
    async with Worker(kv, [right]):
        for run_id, first in (("input", order), ("signal", {})):
            await runs.retry(run_id)
            assert await runs.result(run_id) == repr([first, order])


@pytest.mark.parametrize("family", ["dataclass", "model"])
def test_a_stored_field_that_the_class_lacks_pauses(family):
    def order(*names):
        if family == "model":
            return pydantic.create_model("Order", **dict.fromkeys(names, (int, ...)))
        return dataclasses.make_dataclass("Order", [(name, int) for name in names])

    old, new = order("id"), order("id", "tip")

    async def main(cluster, kv, runs):
        await runs.start(taking(new), sent := new(id=1, tip=2), id="input")
        await runs.start("flow", {"id": 1, "tip": 2}, id="signal")
        async with Worker(kv, [taking(old)]):
            for run_id in ("input", "signal"):
                await runs.signal(run_id, "go", sent)
                with pytest.raises(RunPaused, match=r"Order\.tip was stored, but the class in this process lacks"):
                    await runs.result(run_id)
        async with Worker(kv, [taking(new)]):
            await runs.retry("input")
            assert await runs.result("input") == repr([sent, sent])

    simulated(main)()


@driven
async def test_a_validation_that_cannot_be_stored_pauses(driver):
    class Padded(pydantic.BaseModel):
        text: Annotated[str, pydantic.AfterValidator(lambda one: one * 300_000)]

    run = await driver.execute(await driver.start(flow := taking(Padded), {"text": "x"}), flow)
    assert "is too large once validated" in run.error.message


@step
async def use(*values) -> None: ...


def calling(make, **options):
    @workflow(**options)
    async def flow():
        await use(make())
        await sleep(60)

    return flow


@driven
async def test_arguments_that_differ_on_replay(driver):
    ids = [uuid4()]
    run_id = await driver.start(flow := calling(lambda: ids[-1]))
    await driver.execute(run_id, flow, timers=False)
    ids.append(uuid4())
    assert (await driver.execute(run_id, flow)).error.message.startswith("step 'use' at position 1 has other arguments")
    ids.pop()
    await driver.retry(run_id)
    assert (await driver.execute(run_id, flow)).status == "completed"
    assert await driver.complete(calling(uuid4, strict=False)) is None


@simulated
async def test_arguments_are_compared_through_a_codec(cluster, kv, runs):
    pins, codec = [1234], Xor(7)
    async with Worker(kv, [flow := calling(lambda: pins[-1])], codec=codec) as worker:
        await reach(cluster, runs, await worker.runs.start(flow, id="a"), "waiting")
    entry = records.decode(records.Entry, await kv.get(RunKeys("a").entry("1")))
    assert not entry.arguments
    assert copies.checksum((1234,), {}).to_bytes(4) not in records.encode(entry)
    assert (await Worker(kv, [flow], codec=codec).check()).ok
    pins.append(4321)
    async with Worker(kv, [flow], codec=codec) as worker:
        with pytest.raises(RunPaused, match="has other arguments"):
            await worker.runs.result("a")


def order_class(library, **fields):
    if library == "pydantic":
        return pydantic.create_model("Order", **{name: (str, one) for name, one in fields.items()})
    make = dataclasses.make_dataclass if library == "dataclass" else msgspec.defstruct
    return make("Order", [(name, str, one) for name, one in fields.items()])


@pytest.mark.parametrize("library", ["dataclass", "msgspec", "pydantic"])
@pytest.mark.parametrize(("added", "status"), [({"note": ""}, "completed"), ({"item": "cake"}, "paused")])
@driven
async def test_a_field_may_be_added_to_the_class_of_an_argument(driver, library, added, status):
    orders = [order_class(library, item="tea")]
    run_id = await driver.start(flow := calling(lambda: {"orders": [orders[-1]()]}))
    await driver.execute(run_id, flow, timers=False)
    orders.append(order_class(library, **{"item": "tea"} | added))
    assert (await driver.execute(run_id, flow)).status == status


@driven
async def test_a_step_that_waits_for_its_retry_does_not_get_other_arguments(driver):
    @step(backoff=60)
    async def flaky(key):
        keys.append(key)
        raise OSError

    @workflow
    async def flow():
        await flaky(uuid4())

    keys = []
    assert ((await driver.execute(await driver.start(flow), flow)).status, len(keys)) == ("paused", 1)


@driven
async def test_a_checksum_of_0_5_is_accepted(driver, monkeypatch):
    run_id = await driver.start(flow := calling(lambda: {"b": 1, "a": 2}))
    with monkeypatch.context() as patch:
        patch.setattr(definitions, "checksum", copies.checksum_of_0_5)
        await driver.execute(run_id, flow, timers=False)
    assert (await driver.journal(run_id))["1"].arguments != copies.checksum(({"b": 1, "a": 2},), {})
    assert (await driver.execute(run_id, flow)).status == "completed"


@pytest.mark.slow
def test_a_checksum_is_the_same_in_every_process():
    code = """
import enum
from kvstore.workflows.values.copies import checksum
words = set("abcdefgh")
members = set(enum.Enum("Letter", "a b c d e f"))
for value in (words, dict.fromkeys(words), members, {1: words}, {*words, 1, None}):
    print(checksum((value,), {}))
"""
    first, second = (
        subprocess.check_output([sys.executable, "-c", code], env=os.environ | {"PYTHONHASHSEED": seed}).split()
        for seed in "12"
    )
    assert first == second
    assert len(set(first) - {b"0"}) == 5


@pytest.mark.parametrize(("make", "name"), [(lambda: [(one for one in "a")], "generator"), (threading.Lock, "lock")])
@driven
async def test_arguments_that_cannot_be_copied(driver, make, name):
    assert await driver.complete(calling(make, strict=False)) is None
    run = await driver.execute(run_id := await driver.start(flow := calling(make)), flow)
    assert (f"hold a {name}, which cannot be copied" in run.error.message, await driver.journal(run_id)) == (True, {})


@pytest.mark.parametrize("make", [current, lambda: KeyError("a"), lambda: Cat(name="a"), lambda: iter([1])])
@driven
async def test_data_and_constants_are_valid_arguments(driver, make):
    assert await driver.complete(calling(make)) is None


@simulated
async def test_a_converter_mends_it_and_a_codec_hides_keys(cluster, kv, runs):
    class Rounding(MoneyConverter):
        def decode(self, kind, stored):
            return Comparable(stored // 10 * 10)

        def handles(self, kind):
            return kind is Comparable

    class Exact(Rounding):
        def decode(self, kind, stored):
            return Comparable(stored)

    class Comparable(Money):
        def __eq__(self, other):
            return self.cents == other.cents

        __hash__ = None

    flow = fetching({"secret": Comparable(15)}, dict[str, Comparable], [], seen := [])
    async with Worker(kv, [flow], converter=Rounding(), codec=Xor(7)) as worker:
        with pytest.raises(RunPaused, match=r"changes at \[\.\.\.\]: the Comparable arrives with another value"):
            await worker.runs.result(await worker.runs.start(flow, id="a"))
    assert not [item async for item in kv.scan(prefix="workflows/") if b"secret" in item.value]
    async with Worker(kv, [flow], converter=Exact(), codec=Xor(7)) as worker:
        await runs.retry("a")
        await worker.runs.result("a")
    assert seen[0]["secret"].cents == 15


@simulated
async def test_check_lists_what_strict_would_pause(cluster, kv, runs):
    flows = [calling(uuid4, name="arguments"), calling(int, name="fine")]
    async with Worker(kv, flows, strict=False):
        for flow in flows:
            await reach(cluster, runs, await runs.start(flow, id=flow.name), "waiting")
    report = await Worker(kv, flows, strict=False).check()
    assert (report.ok, [one.id for one in report.breaches]) == (True, ["arguments"])
    assert {one.id: one.kind for one in (await Worker(kv, flows).check()).problems} == {"arguments": "pause"}


@pytest.mark.parametrize(
    ("default", "outcomes"), [(None, [RunPaused, dict, RunPaused]), (False, [RunPaused, dict, dict])]
)
def test_a_workflows_option_overrides_its_workers(default, outcomes):
    @step
    async def load():
        return VOTE

    async def flow():
        return await load()

    async def main(cluster, kv, runs):
        flows = [workflow(flow, name=str(one), strict=one) for one in (True, False, None)]
        async with Worker(kv, flows, strict=default):
            started = [await runs.start(one) for one in flows]
            results = await asyncio.gather(*map(runs.result, started), return_exceptions=True)
        assert list(map(type, results)) == outcomes

    simulated(main)()


@simulated
async def test_a_run_that_an_earlier_release_began_is_checked_only_on_request(cluster, kv, runs):
    @step
    async def load(key) -> dict:
        return {"price": PRICE, "vote": VOTE}

    @workflow
    async def flow():
        await use(uuid4())
        await wait_signal("go")
        return await load(threading.Lock())

    async with Worker(kv, [flow]):
        await reach(cluster, runs, await runs.start(flow, id="a"), "waiting")
    await as_of_0_6(kv, "a")
    report = await Worker(kv, [flow]).check()
    assert (report.ok, ["has other arguments" in one.reason for one in report.breaches]) == (True, [True])
    assert not (await Worker(kv, [flow], strict=True).check()).ok
    async with Worker(kv, [flow]):
        await runs.signal("a", "go")
        assert await runs.result("a") == {"price": "19.99", "vote": {"by": "a"}}


@driven
async def test_a_run_of_0_3_keeps_its_rules(driver):
    flow = fetching(PRICE, Any, [], seen := [], strict=True)
    run = transitions.new_run("old", flow.name, nonce="old", now=driver.now(), rules=0)
    await control.start(driver.kv, run, msgspec.msgpack.encode([]))
    assert ((await driver.execute("old", flow)).status, seen[0]) == ("completed", "19.99")


def test_strict_is_a_boolean():
    with pytest.raises(TypeError, match="strict must be True or False"):
        calling(int, strict="no")


@driven
async def test_a_run_that_a_breach_has_paused_compensates_when_it_is_cancelled(driver):
    effects = []

    @step
    async def charge() -> dict:
        return {"id": "c1", "vote": VOTE}

    @step
    async def do(what: str) -> None:
        effects.append(what)

    @workflow
    async def order() -> None:
        compensate(do, "release")
        compensate(do, f"refund {(await charge())['id']}")
        await do("ship")

    run_id = await driver.start(order)
    assert (await driver.execute(run_id, order)).status == "paused"
    await driver.cancel(run_id, force=True)
    record = await driver.execute(run_id, order)
    assert (record.status, record.error, effects) == ("cancelled", None, ["refund c1", "release"])

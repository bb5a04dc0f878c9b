"""Each rule for values: a strict run pauses until it is mended, and any other logs once and behaves as before."""

import asyncio
import dataclasses
import enum
import os
import subprocess
import sys
import threading
from collections import defaultdict
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any, TypedDict
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest

from kvstore.runs import control, transitions
from kvstore.runs.rules import GUARD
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
from tests.workflows.payloads import TOKYO, Cat, Money, MoneyConverter, No, Xor, Yes
from tests.workflows.payloads import signature as signature_of
from tests.workflows.simulated import reach, simulated

PRICE = Decimal("19.99")


class Colour(enum.Enum):
    RED = "red"


class Named(TypedDict):
    name: str


class Row(Named):
    count: int


@dataclasses.dataclass
class Loose:
    price: Any


@dataclasses.dataclass
class Priced:
    price: Decimal


def fetching(value, hint, effects, seen, *, transactional=False, **options):
    async def fetch(*txn):
        effects.append(1)
        return value

    fetch.__annotations__ = {"return": hint}
    fetch = step(fetch, transactional=transactional)

    @workflow(**options)
    async def flow() -> None:
        seen.append(await fetch())
        await sleep(60)

    return flow


CHANGES = [
    ({"price": PRICE}, dict, dict[str, Decimal], " at ['price']: Decimal arrives as str"),
    ({"a": PRICE, "b": "1"}, dict, dict[str, Decimal | str], " at ['a']: Decimal arrives as str"),
    ({UUID(int=1): 1}, dict, dict[UUID, int], " at [...]: UUID arrives as str"),
    ([1, (2, 3)], list, list[int | tuple[int, int]], " at [1]: tuple arrives as list"),
    ({Colour.RED}, set, set[Colour], " at [...]: Colour arrives as str"),
    (datetime(2030, 1, 1), Any, datetime, ": datetime arrives as str"),
    ([Yes("a"), No("b")], Any, list[Yes | No], " at [0]: Yes arrives as dict"),
    (Cat(name="a"), dict, Cat, ": Cat arrives as dict"),
    (No("a"), Yes, No, ": No arrives as Yes"),
    ({"name": "a", "count": 1}, Named, Row, " at ['count']: it is lost"),
]


@pytest.mark.parametrize(("value", "wrong", "right", "problem"), CHANGES)
@driven
async def test_a_result_that_changes_pauses_until_its_hint_restores_it(driver, value, wrong, right, problem):
    effects, seen = [], []
    run_id = await driver.start(flow := fetching(value, wrong, effects, seen, strict=True))
    for _ in range(2):
        run = await driver.execute(run_id, flow)
        assert (run.status, seen) == ("paused", [])
        assert run.error.message.startswith(f"the result of step 'fetch' changes{problem}. Make its type hint")
        await driver.retry(run_id)
    assert (await driver.execute(run_id, fetching(value, right, effects, seen, strict=True))).status == "completed"
    assert (repr(seen), effects) == (repr([value] * 2), [1])


@pytest.mark.parametrize(("value", "wrong", "right", "problem"), CHANGES)
@driven
async def test_without_strict_it_is_logged_once_and_stored_as_before(driver, caplog, value, wrong, right, problem):
    flow = fetching(value, wrong, [], seen := [])
    signature = signature_of(wrong)
    for _ in range(3):
        await driver.execute(run_id := await driver.start(flow), flow)
        assert (await driver.journal(run_id))["1"].value == signature.encode_result(value)
    assert seen == [signature.decode_result(signature.encode_result(value))] * 6
    assert (caplog.text.count("is logged once"), problem in caplog.text) == (1, True)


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
async def test_faithful_values_and_validated_data_pass(driver, caplog, value, hint):
    assert await driver.complete(fetching(value, hint, [], [], strict=True)) is None
    assert "is logged once" not in caplog.text


@pytest.mark.parametrize("transactional", [False, True])
@driven
async def test_no_fault_loses_the_pause_or_repeats_a_stored_step(driver, transactional):
    for _ in driver.faults():
        effects, seen = [], []
        wrong, right = (
            fetching(PRICE, hint, effects, seen, transactional=transactional, strict=True) for hint in (Any, Decimal)
        )
        run_id = await driver.start(wrong)
        assert ((await driver.execute(run_id, wrong)).status, seen) == ("paused", [])
        effects.clear()
        await driver.retry(run_id)
        await driver.execute(run_id, right)
        assert (set(seen), effects) == ({PRICE}, [])


def pricing(hint, effects, *durations):
    @step
    async def price(index: int) -> hint:
        effects.append(index)
        if durations[index]:
            await asyncio.sleep(durations[index])
        return PRICE if index != 1 else None

    @workflow(strict=True)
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
    await driver.execute(run_id, pricing(Decimal | None, effects, *durations))
    assert await driver.result(run_id) == list(map(repr, [PRICE, None, PRICE, PRICE]))
    assert effects == [0, 1, 2, 3, *repeated]


@driven
async def test_parallel_results_are_restored_after_any_fault(driver):
    for _ in driver.faults():
        run_id = await driver.start(wrong := pricing(Any, [], 0, 2, 1))
        assert (await driver.execute(run_id, wrong)).status == "paused"
        await driver.retry(run_id)
        await driver.execute(run_id, pricing(Decimal | None, [], 0, 2, 1))
        assert await driver.result(run_id) == list(map(repr, [PRICE, None, PRICE]))


@driven
async def test_another_wrong_hint_does_not_mend_it_and_only_leaving_strict_accepts_it(driver):
    value, seen = defaultdict(int, a=1), []
    run_id = await driver.start(fetching(value, dict, [], seen))
    for hint in (dict, dict[str, int], Any):
        run = await driver.execute(run_id, fetching(value, hint, [], seen, strict=True))
        assert "defaultdict arrives as dict" in run.error.message
        assert "turn `strict` off" in run.error.message
        await driver.retry(run_id)
    assert (await driver.execute(run_id, fetching(value, dict, [], seen))).status == "completed"


@driven
async def test_a_field_of_an_instance_is_named(driver):
    flow = fetching([Loose(PRICE)], list[Loose], [], [], strict=True)
    run = await driver.execute(await driver.start(flow), flow)
    assert "changes at [0].price: Decimal arrives as str" in run.error.message


@driven
async def test_the_result_of_a_compensation_does_not_stop_a_rollback(driver):
    @step
    async def undo():
        return PRICE

    @workflow(strict=True)
    async def flow():
        compensate(undo)
        raise KeyError

    assert (await driver.execute(await driver.start(flow), flow)).error.type == "KeyError"


@pytest.mark.parametrize("how", ["result", "child", "continue"])
@driven
async def test_what_workflow_code_writes_is_checked_even_if_it_catches_everything(driver, how):
    @workflow
    async def child(price): ...

    @workflow(strict=True)
    async def flow(price=None):
        try:
            if how != "result":
                await (child if how == "child" else continue_as_new)(PRICE)
        except Exception:
            return None
        return PRICE

    run = await driver.execute(run_id := await driver.start(flow), flow)
    subject = {"result": "the result of workflow 'flow'", "child": "argument 'price' of workflow 'child'"}
    assert run.error.message.startswith(subject.get(how, "argument 'price' of workflow 'flow'") + " changes: Decimal")
    assert (run.status, await driver.journal(run_id)) == ("paused", {})


@driven
async def test_the_check_of_a_result_needs_no_guard(driver):
    @workflow(strict=True)
    async def flow() -> datetime:
        return TOKYO

    assert (await driver.execute(run_id := await driver.start(flow), flow)).status == "completed"
    assert GUARD not in await driver.journal(run_id)


def taking(hint, **options):
    async def flow(order) -> str:
        return repr([order, await wait_signal("go", type=hint)])

    flow.__annotations__["order"] = hint
    return workflow(flow, **options)


@simulated
async def test_a_start_is_refused_and_a_start_by_name_pauses(cluster, kv, runs):
    wrong, right, order = taking(dict, strict=True), taking(dict[str, Decimal], strict=True), {"price": PRICE}
    with pytest.raises(PayloadError, match=r"argument 'order' of workflow 'flow' changes at \['price'\]"):
        await runs.start(wrong, order)
    await runs.start("flow", order, id="input")
    await runs.start("flow", {}, id="signal")
    async with Worker(kv, [wrong]):
        for run_id, subject in (("input", "argument 'order'"), ("signal", "signal 'go'")):
            await runs.signal(run_id, "go", order)
            with pytest.raises(RunPaused, match=rf"{subject}.* changes at \['price'\]: Decimal arrives as str"):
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
        async with Worker(kv, [taking(old)], strict=True):
            for run_id in ("input", "signal"):
                await runs.signal(run_id, "go", sent)
                with pytest.raises(RunPaused, match=r"Order\.tip was stored, but the class in this process lacks"):
                    await runs.result(run_id)
        async with Worker(kv, [taking(new)], strict=True):
            await runs.retry("input")
            assert await runs.result("input") == repr([sent, sent])

    simulated(main)()


@driven
async def test_a_validation_that_cannot_be_stored_pauses(driver):
    class Padded(pydantic.BaseModel):
        text: Annotated[str, pydantic.AfterValidator(lambda one: one * 300_000)]

    run = await driver.execute(await driver.start(flow := taking(Padded, strict=True), {"text": "x"}), flow)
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
async def test_arguments_that_differ_on_replay(driver, caplog):
    ids = [uuid4()]
    run_id = await driver.start(flow := calling(lambda: ids[-1], strict=True))
    await driver.execute(run_id, flow, timers=False)
    ids.append(uuid4())
    assert (await driver.execute(run_id, flow)).error.message.startswith("step 'use' at position 1 has other arguments")
    ids.pop()
    await driver.retry(run_id)
    assert (await driver.execute(run_id, flow)).status == "completed"
    caplog.clear()
    for _ in range(2):
        assert await driver.complete(calling(uuid4)) is None
    assert caplog.text.count("has other arguments") == 1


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
    run_id = await driver.start(flow := calling(lambda: {"orders": [orders[-1]()]}, strict=True))
    await driver.execute(run_id, flow, timers=False)
    orders.append(order_class(library, **{"item": "tea"} | added))
    assert (await driver.execute(run_id, flow)).status == status


@driven
async def test_a_step_that_waits_for_its_retry_does_not_get_other_arguments(driver):
    @step(backoff=60)
    async def flaky(key):
        keys.append(key)
        raise OSError

    @workflow(strict=True)
    async def flow():
        await flaky(uuid4())

    keys = []
    assert ((await driver.execute(await driver.start(flow), flow)).status, len(keys)) == ("paused", 1)


@driven
async def test_a_checksum_of_0_5_is_accepted(driver, monkeypatch):
    run_id = await driver.start(flow := calling(lambda: {"b": 1, "a": 2}, strict=True))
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
async def test_arguments_that_cannot_be_copied(driver, caplog, make, name):
    assert await driver.complete(calling(make)) is None
    assert caplog.text.count(f"the arguments of step 'use' hold a {name}") == 1
    run = await driver.execute(run_id := await driver.start(flow := calling(make, strict=True)), flow)
    assert (f"hold a {name}, which cannot be copied" in run.error.message, await driver.journal(run_id)) == (True, {})


@pytest.mark.parametrize("make", [current, lambda: KeyError("a"), lambda: Cat(name="a"), lambda: iter([1])])
@driven
async def test_data_and_constants_are_valid_arguments(driver, make):
    assert await driver.complete(calling(make, strict=True)) is None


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
    async with Worker(kv, [flow], converter=Rounding(), codec=Xor(7), strict=True) as worker:
        with pytest.raises(RunPaused, match=r"changes at \[\.\.\.\]: the Comparable arrives with another value"):
            await worker.runs.result(await worker.runs.start(flow, id="a"))
    assert not [item async for item in kv.scan(prefix="workflows/") if b"secret" in item.value]
    async with Worker(kv, [flow], converter=Exact(), codec=Xor(7), strict=True) as worker:
        await runs.retry("a")
        await worker.runs.result("a")
    assert seen[0]["secret"].cents == 15


@simulated
async def test_check_lists_what_strict_would_pause(cluster, kv, runs):
    flows = [fetching(PRICE, Any, [], [], name="result"), calling(uuid4, name="arguments"), calling(int, name="fine")]
    async with Worker(kv, flows):
        for flow in flows:
            await reach(cluster, runs, await runs.start(flow, id=flow.name), "waiting")
    report = await Worker(kv, flows).check()
    assert (report.ok, sorted(one.id for one in report.breaches)) == (True, ["arguments", "result"])
    report = await Worker(kv, flows, strict=True).check()
    assert {one.id: one.kind for one in report.problems} == {"arguments": "pause", "result": "pause"}
    mended = await Worker(kv, [fetching(PRICE, Decimal, [], [], name="result")], strict=True).check()
    assert (mended.checked, mended.problems, mended.breaches) == (1, [], [])


@simulated
async def test_strict_belongs_to_one_workflow_and_not_to_its_steps(cluster, kv, runs):
    @step
    async def load():
        return PRICE

    async def flow():
        return await load()

    async with Worker(kv, [workflow(flow, name="strict", strict=True), workflow(flow, name="lenient")]):
        started = [await runs.start(name) for name in ("strict", "lenient", "strict")]
        results = await asyncio.gather(*map(runs.result, started), return_exceptions=True)
    assert [type(one) for one in results] == [RunPaused, str, RunPaused]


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
        return {"id": "c1", "price": PRICE}

    @step
    async def do(what: str) -> None:
        effects.append(what)

    @workflow(strict=True)
    async def order() -> None:
        compensate(do, "release")
        compensate(do, f"refund {(await charge())['id']}")
        await do("ship")

    run_id = await driver.start(order)
    assert (await driver.execute(run_id, order)).status == "paused"
    await driver.cancel(run_id, force=True)
    record = await driver.execute(run_id, order)
    assert (record.status, record.error, effects) == ("cancelled", None, ["refund c1", "release"])

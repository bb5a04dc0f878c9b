"""Standard types keep their classes under any hint, and enums, named tuples and TypedDicts are read by their names."""

import dataclasses
import enum
import random
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Mapping, Sequence
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any, NamedTuple, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from msgspec.structs import replace

from kvstore.runs import control, envelope, transitions
from kvstore.runs.rules import RELEASE
from kvstore.workflows import PayloadError, Worker, Workflows, publish, sleep, step, wait_signal, workflow
from kvstore.workflows.values import checks, differences, payload, plans
from tests.workflows.driver import driven
from tests.workflows.payloads import BERLIN, TOKYO, Cat, Yes, payloads_of_0_6, routes, signature
from tests.workflows.samples import PRICE, Loose, Priced, draw, fetching
from tests.workflows.simulated import reach, simulated

LEAVES = [None, True, 1, -0.5, "", "1.10", b"x", Decimal("1.10"), Decimal("-1E+30"), UUID(int=5), date(2030, 1, 1)]
LEAVES += [timedelta(-1, 2, 3), time(1, 2), time(1, 2, tzinfo=BERLIN), datetime(2030, 1, 1, fold=1), TOKYO]
LEAVES += [datetime(2030, 1, 1, tzinfo=UTC), datetime(2030, 7, 1, tzinfo=BERLIN)]


class Size(enum.StrEnum):
    SMALL = "s"


class Point(NamedTuple):
    x: int
    y: Any


@dataclasses.dataclass
class Hidden:
    _price: Decimal = Decimal(0)


def standard(rng, depth, *, hashable=False):
    kinds = [tuple, frozenset] if hashable else [tuple, frozenset, list, set, dict, OrderedDict, frozendict, bytearray]
    if not depth or rng.random() < 0.25:
        return rng.choice(LEAVES)
    if (kind := rng.choice(kinds)) is bytearray:
        return bytearray(b"x")
    parts = [standard(rng, depth - 1, hashable=hashable or kind in (set, frozenset)) for _ in range(rng.randrange(4))]
    if kind not in (dict, OrderedDict, frozendict):
        return kind(parts)
    drawn = [standard(rng, 1, hashable=True) for _ in parts]
    keys = {next(iter(msgspec.msgpack.decode(msgspec.msgpack.encode({key: 0})))): key for key in drawn}  # as stored
    return kind(zip(keys.values(), parts, strict=False))


def described(value):
    """As `repr`, without the order of sets."""
    if isinstance(value, Mapping):
        return type(value), [(described(key), described(one)) for key, one in value.items()]
    if isinstance(value, set | frozenset):
        return type(value), sorted(repr(described(one)) for one in value)
    return (type(value), list(map(described, value))) if isinstance(value, list | tuple) else repr(value)


@pytest.mark.parametrize("seed", range(4))
def test_random_standard_values_survive_without_hints_and_keep_their_stored_form(seed):
    rng, earlier = random.Random(seed), payloads_of_0_6()
    for _ in range(100):
        value = standard(rng, 3)
        for hint in (Any, object, dict if isinstance(value, dict) else type(value)):
            assert list(map(described, routes(value, hint))) == [described(value)] * 4, hint
            assert signature(hint).write_result(value, payload.PLAIN).breach is None
        stored = signature(Any).encode_result(value)
        plain = msgspec.msgpack.decode(envelope.split(stored)[0])
        assert earlier.decode(stored) == plain
        if "frozendict" not in repr(value):
            assert payload.decode(signature(Any).encode_result(value, earlier)) == plain


@pytest.mark.parametrize("keys", [("1.10", Decimal("1.10")), (("1.10",), (Decimal("1.10"),)), ((), frozenset())])
def test_keys_that_have_one_stored_form_are_refused(keys):
    with pytest.raises(PayloadError, match="two keys"):
        payload.encode(dict.fromkeys(keys))


@pytest.mark.parametrize("seed", range(2))
def test_a_value_that_its_plan_accepts_reads_back(seed):
    rng, accepted = random.Random(seed), 0
    for _ in range(300):
        value, *hints = draw(rng, 3)
        for hint in (*hints, draw(rng, 1)[1]):
            if plans.is_exact(value, hint):
                accepted += 1
                assert repr(signature(hint).decode_result(signature(hint).encode_result(value))) == repr(value)
    assert accepted > 300


@pytest.mark.parametrize(
    ("value", "hint"),
    [
        ({"price": PRICE}, dict[str, float]),
        ({"id": UUID(int=1)}, dict[str, str] | None),
        ((1, 2), list[int]),
        ((Yes("a"),), Sequence[Yes]),
        ({1}, Annotated[list[int], msgspec.Meta(min_length=1)]),
        (Counter("aab"), dict),
        (Counter("aab"), Counter[str]),
        (OrderedDict(a=Yes("a")), OrderedDict[str, Yes]),
        (defaultdict(int, a=1), defaultdict[str, int]),
        (defaultdict(list, a=[PRICE]), Mapping[str, list]),
        (Loose({"day": date(2030, 1, 1)}), Loose),
        (Point(1, PRICE), Point),
        (Priced(UUID(int=1)), Priced),
        (Hidden(PRICE), Hidden),
    ],
)
@driven
async def test_a_hint_does_not_change_a_standard_class(driver, value, hint):
    await driver.complete(fetching(value, hint, [], seen := []))
    assert repr(seen) == repr([value] * 2)


@pytest.mark.parametrize(
    ("value", "hint", "arrives"),
    [
        (defaultdict(lambda: 0, a=1), dict, {"a": 1}),
        (Size.SMALL, str, "s"),
        (memoryview(b"a"), bytes, b"a"),
        ({Size.SMALL: 1}, dict[str, int], {"s": 1}),
        (type("Markup", (str,), {})("a"), str, "a"),
        (Point(1, 2), tuple, (1, 2)),
        (Point(1, 2), Sequence[int], (1, 2)),
    ],
)
@driven
async def test_a_subclass_arrives_as_its_base_only_if_the_hint_names_that(driver, value, hint, arrives):
    run_id = await driver.start(flow := fetching([value], list, effects := [], seen := []))
    if (run := await driver.execute(run_id, flow)).status == "paused":
        assert "has no hint, and arrives as" in run.error.message
        await driver.retry(run_id)
        await driver.execute(run_id, fetching([value], list[hint], effects, seen))
    assert (run.status, repr(seen), effects) == ("paused", repr([[arrives]] * 2), [1])


@pytest.mark.parametrize(("sent", "read"), [(Decimal(1), 1), (Decimal(1), True), (enum.IntEnum("N", "A").A, 1.0)])
def test_an_equal_value_of_an_unrelated_class_is_a_difference(sent, read):
    assert differences.between(sent, read)


def test_a_time_in_a_repeated_hour_is_no_difference():
    sent = datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=ZoneInfo.no_cache(BERLIN.key))
    assert signature(Any).write_result([sent], payload.PLAIN).breach is None


def test_a_dict_of_standard_values_is_validated_by_a_model():
    class Holder(pydantic.BaseModel):
        anything: Any
        cat: Cat

    for one in routes({"anything": PRICE, "cat": Cat(name="a")}, Holder):
        assert one == Holder(anything=PRICE, cat=Cat(name="a"))


@simulated
async def test_they_arrive_on_every_route_of_a_run(cluster, kv, runs):
    sent = {"price": PRICE, "place": (52, 13), "days": {date(2030, 1, 1)}}

    @step
    async def echo(value) -> dict:
        return value

    @workflow
    async def child(value: dict):
        return value

    @workflow
    async def flow(value) -> list:
        await publish("seen", value := await child(await echo(value)))
        return [value, await wait_signal("go")]

    async with Worker(kv, [flow, child]):
        for started in (flow, "flow"):
            run_id = await runs.start(started, sent)
            assert await runs.published(run_id, "seen") == sent
            await reach(cluster, runs, run_id, "waiting")
            await runs.signal(run_id, "go", sent)
            assert await runs.result(run_id) == await Workflows(kv).result(run_id) == [sent, sent]
    shown = {"price": "19.99", "place": [52, 13], "days": ["2030-01-01"]}
    assert (await runs.describe(run_id)).result == [shown, shown]
    assert await runs.result(run_id, type=list[dict[str, str | list[Any]]]) == [shown | {"days": [*sent["days"]]}] * 2


@driven
async def test_a_signal_must_still_fit_its_type(driver):
    @workflow
    async def flow():
        return repr(await wait_signal("go", type=list[int]))

    run_id = await driver.start(flow)
    for value in (PRICE, [PRICE], (1, 2)):
        await driver.signal(run_id, "go", value)
    await driver.execute(run_id, flow)
    assert await driver.result(run_id) == "(1, 2)"


@pytest.mark.parametrize(
    ("value", "hint", "guarded"), [(PRICE, Any, True), (PRICE, Decimal, False), (TOKYO, Any, False)]
)
@driven
async def test_only_a_value_that_0_6_would_read_as_another_keeps_its_workers_away(driver, value, hint, guarded):
    await driver.execute(run_id := await driver.start(flow := fetching(value, hint, [], [])), flow)
    journal = await driver.journal(run_id)
    assert (checks.TYPED in journal, RELEASE in journal) == (guarded, guarded)


def typed_dict(*keys):
    return TypedDict("Limits", dict.fromkeys(keys, int), total=False)


def named_tuple(*names):
    return NamedTuple("Transfer", [(name, str) for name in names])


VERDICT, ACCESS = enum.Enum("Verdict", "APPROVED REJECTED"), enum.Flag("Access", "READ WRITE")
LATER, WIDER = enum.Enum("Verdict", "OPEN APPROVED REJECTED"), enum.Flag("Access", "LIST READ WRITE")
TRANSFER, REORDERED = named_tuple("payer", "payee"), named_tuple("payee", "payer")
CHANGED_TYPES = [
    (VERDICT.REJECTED, 2, VERDICT, LATER, LATER.REJECTED),
    (ACCESS(3), 3, ACCESS, WIDER, WIDER.READ | WIDER.WRITE),
    (VERDICT.REJECTED, 2, VERDICT, enum.Enum("Verdict", "APPROVED OPEN"), "has lost the member `REJECTED`"),
    (TRANSFER("ada", "bo"), ["ada", "bo"], TRANSFER, REORDERED, REORDERED("bo", "ada")),
    (TRANSFER("ada", "bo"), ["ada", "bo"], TRANSFER, named_tuple("payer", "to"), "has lost the field `payee`"),
    ({"most": 50}, {"most": 50, "ignored": 1}, typed_dict("most"), typed_dict("maximum"), "['most']: it is lost"),
    ({"most": 50}, {"most": 50}, typed_dict("most"), typed_dict("most", "least"), {"most": 50}),
]


@pytest.mark.parametrize("holder", ["none", "dataclass", "model"])
@pytest.mark.parametrize("route", ["step", "input", "signal", "JSON input", "JSON signal"])
@pytest.mark.parametrize(("value", "plain", "old", "new", "outcome"), CHANGED_TYPES)
@driven
async def test_a_changed_type_is_read_by_its_names_or_pauses(driver, holder, route, value, plain, old, new, outcome):
    def deployed(kind):
        if holder == "model":
            kind = pydantic.create_model("Holder", part=(kind, ...))
        elif holder == "dataclass":
            kind = dataclasses.make_dataclass("Holder", [("part", kind)])

        @step
        async def fetch() -> kind:
            return sent

        @workflow
        async def flow(given: kind | None = None):
            got = await wait_signal("go", type=kind) if "signal" in route else given or await fetch()
            await sleep(60)
            seen.append(got if holder == "none" else got.part)

        return flow, kind

    seen, (flow, kind) = [], deployed(old)
    if "JSON" in route:
        sent = plain if holder == "none" else {"part": plain}
    else:
        sent = value if holder == "none" else kind(part=value)
    run = transitions.new_run(run_id := "a", "flow", nonce="a", now=driver.now())
    await control.start(
        driver.kv, replace(run, noted=True), payload.encode_input([sent] * ("input" in route), "", payload.PLAIN)
    )
    await driver.signal(run_id, "go", sent)
    assert (await driver.execute(run_id, flow, timers=False)).status == "waiting"
    run = await driver.execute(run_id, deployed(new)[0])
    if type(outcome) is str:
        assert (run.status, outcome in run.error.message) == ("paused", True), run.error.message
    else:
        assert repr(seen) == repr([outcome])

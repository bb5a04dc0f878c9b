"""A value is validated once, where it enters. The first execution and every replay get that outcome."""

import collections
import dataclasses
import enum
import functools
import itertools
import threading
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from pathlib import Path
from random import Random
from typing import Annotated, Any, Generic, TypeVar
from uuid import UUID, uuid4

import attrs
import msgspec
import pydantic
import pytest
import sqlmodel

from kvstore.runs import control, envelope, queries, transitions
from kvstore.workflows import PayloadError, sleep, step, wait_signal, workflow
from kvstore.workflows.values import payload
from kvstore.workflows.values.copies import copy_arguments
from tests.workflows.driver import driven
from tests.workflows.test_payload_values import routes, signature

CALLS = itertools.count(1)


def to_cents(value):
    return value * 100


def stamped(value):
    """Like a validator that reads the clock."""
    return f"{value}@{next(CALLS)}"


def fresh_id():
    return UUID(int=next(CALLS))


class Size(enum.Enum):
    SMALL = 1


class Line(pydantic.BaseModel):
    cents: Annotated[int, pydantic.AfterValidator(to_cents)]


class Lines(pydantic.RootModel[Line]):
    pass


def after(hint, function):
    return Annotated[hint, pydantic.AfterValidator(function)]


# The hint, the function that a hook applies, and the value as JSON.
COMMON_FIELDS = [
    (int, to_cents, 5),
    (str, stamped, "a"),
    (list[int], set, [1, 2]),
    (str, Decimal, "1.10"),
    (list[str], lambda items: [*items, "fee"], ["tea"]),
    (Any, lambda items: {"a": (date(2027, 1, 1), frozenset(items))}, [1]),
    (int | None, lambda value: value, None),
]
MODEL_FIELDS = [
    (Size, 1),
    (list[Size] | None, [1]),
    (pydantic.Base64Bytes, "aGVsbG8="),
    (list[pydantic.Base64Str], ["aGVsbG8="]),
    (pydantic.Json, '"[1]"'),
    (pydantic.Json[list[int]], "[1]"),
    (pydantic.SecretStr, "secret"),
    (pydantic.HttpUrl, "https://example.com/"),
    (pydantic.FutureDate, "2999-01-01"),
    (list[pydantic.IPvAnyAddress], ["10.0.0.1", "::1"]),
    (pydantic.JsonValue, {"a": [1, {"b": None}]}),
    (after(str | Path, lambda text: Path(text)), "/a"),
    (Line, {"cents": 1}),
    (Lines, {"cents": 1}),
    (collections.deque[Line], [{"cents": 1}]),
    (collections.OrderedDict[str, Line], {"a": {"cents": 1}}),
    (after(list[Line], tuple), [{"cents": 1}]),
    (dict[str, Line | int], {"a": {"cents": 1}, "b": 2}),
]


def generate(rng, depth=0):
    """A class, JSON for it, and a function that creates an instance."""
    family = rng.choice(["model", "model", "pydantic dataclass", "dataclass", "attrs"])
    chosen = {f"f{at}": one for at, one in enumerate(rng.sample(COMMON_FIELDS, rng.randint(1, 3)))}
    inner = generate(rng, depth + 1) if depth < 2 and rng.random() < 0.5 else None
    name = f"Class{rng.getrandbits(32)}"
    if family in ("dataclass", "attrs"):
        return plain_class(name, family, chosen, inner)
    declared = {key: (after(hint, function), data) for key, (hint, function, data) in chosen.items()}
    declared |= {f"m{at}": one for at, one in enumerate(rng.sample(MODEL_FIELDS, rng.randint(0, 3)))}
    aliases = {key: key.upper() if rng.random() < 0.3 else None for key in declared}
    data = {aliases[key] or key: one for key, (_, one) in declared.items()}
    body = {key: pydantic.Field(alias=alias) for key, alias in aliases.items()}
    annotations = {key: hint for key, (hint, _) in declared.items()}
    if inner and hasattr(inner[0], "__pydantic_validator__"):
        annotations["inner"], body["inner"], data["inner"] = list[inner[0]], pydantic.Field(), [inner[1]]
    annotations |= {"id": UUID, "unchecked": int}
    body |= {"id": pydantic.Field(default_factory=fresh_id), "unchecked": None}
    config = pydantic.ConfigDict(use_enum_values=rng.random() < 0.5)
    if family == "model":
        config["frozen"] = rng.random() < 0.5
        if rng.random() < 0.5:
            annotations |= {"_size": Size, "_never_set": int}
            body |= {"_token": pydantic.PrivateAttr(default_factory=fresh_id), "_size": Size.SMALL}
        kind = type(name, (pydantic.BaseModel,), body | {"__annotations__": annotations, "model_config": config})
    else:
        kind = pydantic.dataclasses.dataclass(type(name, (), body | {"__annotations__": annotations}), config=config)
    return kind, data, lambda: pydantic.TypeAdapter(kind).validate_python(data)


def plain_class(name, family, chosen, inner):
    def hook(self):
        for key, (_, function, _) in chosen.items():
            setattr(self, key, function(getattr(self, key)))
        self.derived = (next(CALLS), "not a field")

    declared = {key: hint for key, (hint, _, _) in chosen.items()} | ({"inner": inner[0] | None} if inner else {})
    given = {key: data for key, (_, _, data) in chosen.items()}
    if family == "dataclass":
        fields = [*declared.items(), ("id", UUID, field(default_factory=fresh_id))]
        kind = dataclasses.make_dataclass(name, fields, namespace={"__post_init__": hook})
    else:
        body = {"__annotations__": declared | {"id": UUID}, "id": attrs.Factory(fresh_id), "__attrs_post_init__": hook}
        kind = attrs.define(type(name, (), body), slots=False)
    data = given | ({"inner": inner[1]} if inner else {})
    return kind, data, lambda: kind(**given, **({"inner": inner[2]()} if inner else {}))


def state(value):
    """Unlike `==`, it covers classes and the attributes of dataclasses."""
    if isinstance(value, pydantic.BaseModel):
        return type(value), state(vars(value)), value.__pydantic_private__, value.model_fields_set
    if dataclasses.is_dataclass(value) or attrs.has(type(value)):
        return type(value), state(vars(value))
    if isinstance(value, dict):
        return type(value), {key: state(one) for key, one in value.items()}
    return type(value), list(map(state, value)) if isinstance(value, list | tuple | collections.deque) else value


@pytest.mark.parametrize("seed", range(60))
def test_an_instance_arrives_equal_and_runs_no_validator(seed):
    kind, _, create = generate(Random(seed))
    value = create()
    before = next(CALLS)
    for arrived in routes(value, kind):
        assert state(arrived) == state(value)
    assert next(CALLS) == before + 1


def every_route(kind, data, create, seen):
    """A workflow that receives JSON and instances in every way, and records them in each execution."""

    @step
    async def as_json() -> kind:
        return data

    @step
    async def as_instance() -> kind:
        return create()

    @workflow
    async def flow(argument: kind, absent: kind | None):
        values = [argument, await as_json(), await as_instance(), await wait_signal("s", type=kind)]
        seen.append(state(values))
        await sleep(60)

    return flow


@driven
async def test_every_replay_sees_what_the_first_execution_saw(driver):
    for seed in range(60, 90):
        kind, data, create = generate(Random(seed))
        flow = every_route(kind, data, create, seen := [])
        await driver.signal(run_id := await driver.start(flow, data, None), "s", data)
        await driver.execute(run_id, flow, timers=False)
        before = next(CALLS)
        assert (await driver.execute(run_id, flow)).status == "completed", seed
        assert (len(seen), seen[1], next(CALLS)) == (2, seen[0], before + 1), seed


class Order(pydantic.BaseModel):
    id: UUID = pydantic.Field(default_factory=uuid4)


@driven
async def test_no_step_sees_a_value_that_a_crash_can_change(driver):
    @step
    async def use(order_id):
        used.add(order_id)

    @workflow
    async def flow(order: Order):
        await use(order.id)
        await sleep(60)
        await use(order.id)

    for _ in driver.faults():
        used = set()
        run_id = await driver.start(flow, {})
        assert (await driver.execute(run_id, flow)).status == "completed"
        assert len(used) == 1
    detail = await queries.describe(driver.kv, run_id)
    assert (detail.input, [entry.kind for entry in detail.timeline]) == ([{}], ["step", "sleep", "step"])


@pytest.mark.parametrize("as_json", [False, True])
@pytest.mark.parametrize("added", ["id", "_id"])
@driven
async def test_what_a_deployment_adds_gets_its_default_once(driver, as_json, added):
    def deployed(*names):
        body = {
            name: (pydantic.PrivateAttr if "_" in name else pydantic.Field)(default_factory=uuid4) for name in names
        }
        kind = type("Order", (pydantic.BaseModel,), body | {"__annotations__": dict.fromkeys(names, UUID)})

        @workflow
        async def flow(order: kind):
            seen.append(getattr(order, added, None))
            for _ in range(2):
                await sleep(60)

        return flow, kind

    seen, (old, kind), (new, _) = [], deployed(), deployed(added)
    run = transitions.new_run("a", "flow", nonce="n", now=driver.now())
    await control.start(driver.kv, run, old.signature.encode_arguments([{} if as_json else kind()]))
    await driver.execute("a", old, timers=False)
    await driver.execute("a", new)
    assert seen == [None, seen[1], seen[1]]
    assert isinstance(seen[1], UUID)


class Node(pydantic.BaseModel):
    _tree: "Tree | None" = None


class Tree(pydantic.BaseModel):
    cents: after(int, to_cents)
    nodes: list[Node]

    def model_post_init(self, _):
        for node in self.nodes:
            node._tree = self


class Guarded(pydantic.BaseModel):
    cents: after(int, to_cents)
    lines: list[Line]
    _lock: Any = pydantic.PrivateAttr(default_factory=threading.Lock)
    _first: Line
    _note: str = ""

    @pydantic.model_validator(mode="after")
    def index(self):
        self._first = self.lines[0]
        return self

    @functools.cached_property
    def cache(self):
        return threading.Lock()


@dataclass
class Basket:
    items: list[str]

    def __post_init__(self):
        self.items.append("fee")
        self.lock, self.count = threading.Lock(), self.items.__len__


def test_attributes_that_cannot_be_stored_are_made_again():
    sent = Guarded(cents=5, lines=[{"cents": 1}])
    sent._note, _ = "changed", sent.cache
    for one in routes(sent, Guarded):
        assert (one.cents, one.lines, one._note, one._lock.locked()) == (500, sent.lines, "changed", False)
        assert one._first is one.lines[0]
    for one in routes(Tree(cents=5, nodes=[{}]), Tree):
        assert one.cents == 500
        assert one.nodes[0]._tree is one
    for one in routes(Basket([]), Basket):
        assert (one.items, one.count(), one.lock.locked()) == (["fee"], 1, False)


def test_large_attributes_are_not_stored():
    sent = Guarded(cents=5, lines=[{"cents": 1}])
    sent._note = "x" * 1_000_000
    assert len(payload.encode(sent)) < 1_000


class Point:
    def __init__(self, text):
        self.x = int(text)


class Drawing(pydantic.BaseModel):
    cents: after(int, to_cents)
    point: Annotated[Point, pydantic.PlainValidator(Point), pydantic.PlainSerializer(lambda point: str(point.x))]


class Price(msgspec.Struct, frozen=True):
    cents: int

    def __post_init__(self):
        msgspec.structs.force_setattr(self, "cents", self.cents * 100)


def test_a_field_that_only_its_model_can_read_does_not_affect_the_others():
    assert [(one.cents, one.point.x) for one in routes(Drawing(cents=5, point="3"), Drawing)] == [(500, 3)] * 4


def test_the_hook_of_a_struct_changes_it_once():
    assert [one.cents for one in routes(Price(5), Price)] == [500] * 4


def test_a_model_does_not_drop_the_fields_of_a_subclass():
    class Special(Line):
        reason: str

    holder = pydantic.create_model("Holder", line=(Line, ...))
    with pytest.raises(PayloadError, match="Special would lose `reason`"):
        signature(holder).encode_arguments([holder(line=Special(cents=1, reason="a"))])


def test_a_model_that_0_4_stored_is_read_as_it_was():
    class Private(Line):
        _cache: dict = pydantic.PrivateAttr(default_factory=dict)

    def stored(*classes):
        return envelope.join(msgspec.msgpack.encode({"cents": 500}), envelope.pack({0: envelope.Note(classes)}))

    assert payload.decode(stored("Line"), Line).cents == 500
    assert payload.decode(stored("Private", "Line"), Private).cents == 50_000


def test_damaged_notes_are_read_or_refused():
    rng, refused = Random(1), 0
    samples = [(payload.encode(create()), kind) for kind, _, create in (generate(rng) for _ in range(10))]
    for _ in range(2_000):
        data, kind = rng.choice(samples)
        at = rng.randrange(2, len(data))
        try:
            payload.decode(data[:at] + rng.randbytes(1) + data[at + 1 :], kind)
        except PayloadError:
            refused += 1
    assert 0 < refused < 2_000


def test_a_row_of_a_table_arrives_ready_to_insert():
    class Customer(sqlmodel.SQLModel, table=True):
        id: int | None = sqlmodel.Field(default=None, primary_key=True)
        name: str

    engine = sqlmodel.create_engine("sqlite://")
    Customer.metadata.create_all(engine)
    with sqlmodel.Session(engine) as session:
        for row in routes(Customer(name="Ada"), Customer):
            session.add(copy_arguments((row,), {}, 1)[0][0])
            session.commit()
            assert row.id is None
        assert session.exec(sqlmodel.select(Customer.name)).all() == ["Ada"] * 4
    engine.dispose()


T = TypeVar("T")


class Page(pydantic.BaseModel, Generic[T]):
    item: T


class Invoice(pydantic.BaseModel):
    pages: dict[str, list[Page[Line]]]


def test_instances_within_other_data_are_not_validated_again():
    line, page = Line(cents=5), Page[Line](item={"cents": 5})
    assert [one.item for one in routes(Page(item=line), Page[Line])] == [line] * 4
    assert [one.item for one in routes(Page(item={"cents": 5}), Page[Line])] == [line] * 4
    data = {"pages": {"a": [{"item": line}, {"item": {"cents": 5}}, page]}}
    assert [one.pages for one in routes(data, Invoice)] == [{"a": [page] * 3}] * 4


class Notes(pydantic.BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, Line]
    name: str = pydantic.Field(alias="userName")
    _anything = None


@pytest.mark.parametrize("value", [Size.SMALL, Line(cents=5), collections.Counter("aab"), Path("/a")])
def test_private_attributes_and_extras_keep_their_classes(value):
    sent = Notes(userName="a", total={"cents": 5})
    sent._anything = value
    assert [(one, type(one._anything)) for one in routes(sent, Notes)] == [(sent, type(sent._anything))] * 4


def test_an_extra_does_not_replace_a_field():
    assert {one.name for one in routes(Notes(userName="a", name={"cents": 1}), Notes)} == {"a"}


def test_a_step_gets_a_struct_as_the_workflow_had_it():
    sent = [Price(5)]
    (copied,), _ = copy_arguments((sent,), {}, 1)
    assert (copied[0].cents, copied[0] is sent[0]) == (500, False)


def test_a_signal_keeps_its_member_of_a_union():
    class Colour(enum.StrEnum):
        RED = "red"

    assert {type(one[0]) for one in routes([Colour.RED], list[str | Colour])} == {Colour}


def test_a_renamed_field_is_found_by_its_alias_and_a_retyped_one_is_converted():
    old = pydantic.create_model("Order", amount=(int, ...), line=(dict, ...))
    cents = pydantic.Field(0, validation_alias=pydantic.AliasChoices("cents", "amount"))
    new = pydantic.create_model("Order", cents=(after(int, to_cents), cents), line=(Line, ...))
    order = payload.decode(payload.encode(old(amount=7, line={"cents": 1})), new)
    assert (order.cents, order.line.cents) == (7, 100)


@dataclass
class Work:
    items: list[str]

    def __post_init__(self):
        self.pending = self.items


def test_an_attribute_that_is_a_field_stays_the_same_object():
    assert [one.pending is one.items for one in routes(Work(["a"]), Work)] == [True] * 4


def test_a_class_that_would_crash_the_decoder_is_refused():
    @dataclass
    class Row(dict):
        a: int

        def __post_init__(self):
            self["a"] = self.a

    with pytest.raises(PayloadError, match="derives from a container"):
        signature(Row).check_definition(parameters=True)
    assert payload.decode(payload.encode({"a": 3}), Row)["a"] == 3


@dataclass
class Item:
    name: str


@dataclass
class Cart:
    items: list[Item]
    counts: dict[str, int]
    groups: dict[str, list[int]]
    cents: int

    def __post_init__(self):
        self.cents *= 100
        self.counts, self.groups = collections.Counter(self.counts), collections.defaultdict(list, self.groups)
        for position, item in enumerate(self.items):
            item.position, item.lock, item.cart = position, threading.Lock(), self


@dataclass
class Problem(Exception):
    cents: int

    def __post_init__(self):
        self.cents *= 100


def test_what_hooks_make_of_fields_and_nested_instances_is_kept():
    data = {"items": [{"name": "tea"}], "counts": {"a": 1}, "groups": {}, "cents": 5}
    received = payload.PLAIN.receive(payload.encode(data), Cart, "the cart")
    assert received.validated
    for one in (received.value, *routes(Cart([Item("tea")], {"a": 1}, {}, 5), Cart)):
        assert (one.cents, one.counts["b"], one.groups["b"]) == (500, 0, [])
        assert (one.items[0].position, one.items[0].lock.locked(), one.items[0].cart is one) == (0, False, True)
    assert [one.cents for one in routes(Problem(5), Problem)] == [500] * 4

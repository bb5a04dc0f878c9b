"""A value is validated once, where it enters. The first execution and every replay get that outcome."""

import collections
import dataclasses
import enum
import functools
import ipaddress
import itertools
import re
import threading
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from random import Random
from typing import Annotated, Any, Generic, TypeVar
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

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
from tests.workflows.payloads import from_json, routes, signature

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


@pytest.mark.slow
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
async def test_a_field_added_by_a_deployment_gets_its_default_once(driver, as_json, added):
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
    _tree: Tree | None = None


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


@pytest.mark.parametrize("family", ["model", "dataclass", "plain", "attrs", "struct"])
@pytest.mark.parametrize("added", [{}, {"tip": 7}])
def test_an_instance_of_a_subclass_keeps_its_class(family, added):
    base = version(family, "Base")
    define = {"attrs": attrs.define, "model": lambda kind: kind, "struct": lambda kind: kind}.get(family, dataclass)
    older = define(type("Older", (base,), {"__annotations__": dict.fromkeys(added, int), **dict.fromkeys(added, 0)}))
    sent = older(cents=5, **added)
    holder = pydantic.create_model("Holder", __config__={"arbitrary_types_allowed": True}, one=(base, ...))
    assert list(routes([sent, None], list[base | None])) == [[sent, None]] * 4
    assert [one.one for one in routes(holder.model_construct(one=sent), holder)] == [sent] * 4

    if added:
        with pytest.raises(PayloadError, match="Elder would lose `tip`"):
            payload.decode(stored_by_a_former_class(sent), base)
    else:
        received = payload.PLAIN.receive(stored_by_a_former_class(sent), base, "the order")
        assert (type(received.value), received.value.cents, bool(received.validated)) == (base, sent.cents, True)


@pytest.mark.parametrize("family", ["model", "plain", "attrs", "struct"])
def test_no_base_stands_for_a_subclass_that_overrides_it(family):
    base = type("Base", (version(family),), {"due": lambda self: self.cents})
    older = type("Older", (base,), {"due": lambda self: self.cents // 2, "__module__": "__main__"})
    stored, elsewhere = payload.encode(older(cents=5)), stored_by_a_former_class(older(cents=5))
    older.__module__ = "the_script"
    assert type(payload.decode(stored, base)) is older
    with pytest.raises(PayloadError, match="Elder would lose its own members as a Base"):
        payload.decode(elsewhere, base)


def test_a_model_that_0_4_stored_is_read_as_it_was():
    class Private(Line):
        _cache: dict = pydantic.PrivateAttr(default_factory=dict)

    def stored(*classes):
        return envelope.join(msgspec.msgpack.encode({"cents": 500}), envelope.pack({0: envelope.Note(classes)}))

    assert payload.decode(stored("Line"), Line).cents == 500
    assert payload.decode(stored("Private", "Line"), Private).cents == 50_000


@pytest.mark.slow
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


class Page[T](pydantic.BaseModel):
    item: T


@dataclass
class Result[T]:
    value: T


@dataclass
class Declined(Result[Decimal]):
    pass


@dataclass
class Late(Declined):
    days: int = 0


@dataclass
class Pending(Result[T]):
    pass


class LastPage[T](Page[T]):
    pass


class PriceList(Page[Decimal]):
    pass


def test_a_subclass_of_a_generic_class_keeps_its_class_and_type_arguments():
    price = Decimal("1.10")
    for sent in (Result(price), Declined(price), Late(price, 3), Pending(price)):
        assert list(routes(sent, Result[Decimal])) == [sent] * 4
    for sent in (Page[Decimal](item=price), LastPage[Decimal](item=price), PriceList(item=price)):
        assert [(type(one), one) for one in routes(sent, Page[Decimal])] == [(type(sent), sent)] * 4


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


@pytest.mark.parametrize(
    "value",
    [
        pydantic.SecretStr("token"),
        pydantic.SecretBytes(b"token"),
        pydantic.HttpUrl("https://example.com/a?b=1"),
        pydantic.PostgresDsn("postgresql://a:1,b:2/c"),
        ipaddress.ip_address("::1"),
        ipaddress.ip_network("10.0.0.0/8"),
        Fraction(1, 3),
    ],
)
def test_secrets_urls_and_addresses_keep_their_classes_without_a_hint(value):
    class Holder(pydantic.BaseModel):
        options: dict[str, Any]
        _hidden: Any = None

    sent = Holder(options={"a": value})
    sent._hidden = value
    assert [(one.options["a"], one._hidden) for one in routes(sent, Holder)] == [(value, value)] * 4


def test_extras_without_a_hint_keep_their_classes():
    kind = pydantic.create_model("Event", __config__={"extra": "allow"})
    sent = kind(note="a", size=Size.SMALL, lines=[Line(cents=5)])
    assert [list(one.model_extra.items()) for one in routes(sent, kind)] == [list(sent.model_extra.items())] * 4
    large = kind(lines=[Line(cents=5)] * 3_000)
    assert signature(kind).decode_result(signature(kind).encode_result(large)).lines[0] == {"cents": 500}


def test_json_may_name_the_fields_of_attrs_as_its_constructor_does():
    kind = attrs.make_class("Order", {"qty": attrs.field(default=1, alias="quantity"), "_dry": attrs.field(default=0)})
    assert from_json({"quantity": 5, "dry": 1}, kind) == from_json({"qty": 5, "_dry": 1}, kind) == kind(5, 1)
    assert list(routes(kind(5, 1), kind)) == [kind(5, 1)] * 4


def test_an_extra_does_not_replace_a_field():
    arrived = routes(Notes(userName="a", name={"cents": 1}), Notes)
    assert [(one.name, one.model_extra) for one in arrived] == [("a", {"name": Line(cents=1)})] * 4


def test_such_an_extra_is_refused_if_it_cannot_be_stored():
    kind = pydantic.create_model("Open", __config__={"extra": "allow"}, name=(str, pydantic.Field(alias="userName")))
    with pytest.raises(PayloadError, match="named like a field"):
        signature(kind).encode_arguments([kind(userName="a", name="x" * 100_000)])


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


def test_the_results_of_hooks_on_fields_and_nested_instances_are_kept():
    data = {"items": [{"name": "tea"}], "counts": {"a": 1}, "groups": {}, "cents": 5}
    received = payload.PLAIN.receive(payload.encode(data), Cart, "the cart")
    assert received.validated
    for one in (received.value, *routes(Cart([Item("tea")], {"a": 1}, {}, 5), Cart)):
        assert (one.cents, one.counts["b"], one.groups["b"]) == (500, 0, [])
        assert (one.items[0].position, one.items[0].lock.locked(), one.items[0].cart is one) == (0, False, True)
    assert [one.cents for one in routes(Problem(5), Problem)] == [500] * 4


def quota():
    return collections.defaultdict(lambda: 100)


@pytest.mark.parametrize("family", ["model", "dataclass", "attrs"])
def test_a_mapping_in_a_field_keeps_its_class_and_its_default(family):
    factories = {"left": quota, "seen": collections.Counter, "groups": lambda: collections.defaultdict(list)}
    declared = {"left": dict[str, int], "seen": dict[str, int], "groups": dict[str, list[int]]}
    option, define, bases = {
        "model": (lambda one: pydantic.Field(default_factory=one), lambda kind: kind, (pydantic.BaseModel,)),
        "dataclass": (lambda one: field(default_factory=one), dataclass, ()),
        "attrs": (attrs.Factory, attrs.define, ()),
    }[family]
    if family == "model":
        declared["left"] = collections.defaultdict[str, int]
    kind = define(type("Usage", bases, {"__annotations__": declared} | {k: option(v) for k, v in factories.items()}))
    (sent := kind()).left["ada"] -= 1
    for one in (*routes(sent, kind), payload.PLAIN.receive(payload.encode({}), kind, "the usage").value):
        assert (one.left["new"], type(one.seen), one.groups["new"]) == (100, collections.Counter, [])
    assert {one.left["ada"] for one in routes(sent, kind)} == {99}


class Filter(pydantic.BaseModel):
    pattern: re.Pattern
    others: list[re.Pattern[bytes]]
    recent: collections.deque[Line] | None
    anything: Any
    _last: Any = None


def test_a_pattern_keeps_its_flags_and_a_deque_its_maxlen():
    pattern, recent = re.compile("a", re.IGNORECASE), collections.deque([Line(cents=1)], 2)
    sent = Filter(pattern=pattern, others=[re.compile(b"\xff", re.DOTALL)], recent=recent, anything=[pattern, recent])
    sent._last = collections.deque([pattern], 3)
    for one in routes(sent, Filter):
        assert one == sent
        assert (one.recent.maxlen, one.anything[1].maxlen, one._last.maxlen) == (2, 2, 3)


@pytest.mark.parametrize("define", [dataclass(init=False), attrs.define(init=False, slots=False)])
def test_attributes_set_by_a_custom_init_are_kept(define):
    @define
    class Stamped:
        cents: int

        def __init__(self, cents):
            self.cents, self.stamp = cents * 100, next(CALLS)

    @define
    class Locked(Stamped):
        def __init__(self, cents):
            Stamped.__init__(self, cents)
            self.lock = threading.Lock()

    sent = Stamped(5)
    assert [vars(one) for one in routes(sent, Stamped)] == [vars(sent)] * 4
    assert next(CALLS) == sent.stamp + 1
    sent = Locked(5)
    assert {(one.cents, one.stamp, one.lock.locked()) for one in routes(sent, Locked)} == {(500, sent.stamp, False)}


def test_an_attribute_in_a_slot_is_kept():
    @dataclass
    class Slotted:
        __slots__ = ("cents", "stamp")
        cents: int

        def __post_init__(self):
            self.stamp = next(CALLS)

    sent = Slotted(5)
    assert {one.stamp for one in routes(sent, Slotted)} == {sent.stamp}


@pytest.mark.parametrize("slots", [False, True])
def test_a_cached_hash_is_computed_again(slots):
    kind = attrs.make_class(
        "Key", {"name": attrs.field(converter=str)}, frozen=True, unsafe_hash=True, cache_hash=True, slots=slots
    )
    object.__setattr__(sent := kind("a"), "_attrs_cached_hash", 1)  # as in another process
    assert {hash(one) for one in routes(sent, kind)} == {hash(kind("a"))}


def test_an_attrs_instance_that_0_4_stored_is_not_converted_again():
    kind = attrs.make_class("Fee", {"cents": attrs.field(converter=to_cents)})
    assert payload.decode(msgspec.msgpack.encode(kind(5)), kind).cents == 500


@dataclass
class Stock:
    counts: dict[int, int]


class Sizes(pydantic.BaseModel):
    lines: dict[Size, Line] = pydantic.Field(alias="bySize")


@pytest.mark.parametrize(
    ("data", "hint", "expected"),
    [
        ({"1": "a"}, dict[int, str], {1: "a"}),
        ({"1.5": {"true": 1}}, dict[float, dict[bool, int]], {1.5: {True: 1}}),
        ({"1": {"2027-01-01": 1}}, dict[Size, dict[date, int]], {Size.SMALL: {date(2027, 1, 1): 1}}),
        ({str(UUID(int=1)): {"2": 3}}, dict[UUID, dict[int, int]], {UUID(int=1): {2: 3}}),
        ([{"1": 1}, {"1": 1}], tuple[dict[str, int], dict[int, int]], ({"1": 1}, {1: 1})),
        ([None, {"counts": {"1": 2}}], list[Stock | None], [None, Stock({1: 2})]),
        ({"1": {"cents": 5}}, dict[int, Line], {1: Line(cents=5)}),
        ({"bySize": {"1": {"cents": 5}}}, Sizes, Sizes(bySize={1: {"cents": 5}})),
        ({"1": 1}, dict[int, int] | dict[str, int], {"1": 1}),  # as 0.4.0 read it
    ],
)
def test_the_keys_of_json_get_their_hinted_type(data, hint, expected):
    assert repr(from_json(data, hint)) == repr(expected)


@pytest.mark.parametrize("data", [{"a": 1}, {"1": "1"}, {"1": 1, "1.0": 2}, {"1": 1, "2": 2, "3": 3}])
def test_json_with_such_keys_is_still_checked(data):
    with pytest.raises(PayloadError, match="cannot be read"):
        from_json(data, Annotated[dict[int, int], msgspec.Meta(max_length=2)])


def version(family, name="Order", **defaults):
    """A class whose code multiplies the field `cents`."""

    def hook(self):
        self.cents *= 100

    body = {"__annotations__": dict.fromkeys(["cents", *defaults], int), **defaults}
    if family == "plain":
        return dataclass(type(name, (), body))
    if family == "model":
        body["__annotations__"]["cents"] = after(int, to_cents)
        return type(name, (pydantic.BaseModel,), body)
    if family == "struct":
        return type(name, (msgspec.Struct,), body | {"__post_init__": hook}, omit_defaults=True)
    if family == "attrs":
        return attrs.define(type(name, (), body | {"__attrs_post_init__": hook}))
    return dataclass(type(name, (), body | {"__post_init__": hook}))


FAMILIES = ["model", "dataclass", "attrs", "struct"]


@pytest.mark.parametrize("family", FAMILIES)
def test_a_field_that_may_have_been_renamed_is_refused(family):
    stored = payload.encode(version(family, tip=0, spare=0)(cents=5, tip=7))
    with pytest.raises(PayloadError, match="lost the field `tip` and gained `gratuity`"):
        payload.decode(stored, version(family, gratuity=0, spare=0) | None)
    added = payload.decode(stored, version(family, tip=0, spare=0, fee=3))
    assert (added.cents, added.tip, added.fee) == (500, 7, 3)
    assert payload.decode(stored, version(family, spare=0)).cents == 500


def test_a_renamed_field_of_a_class_without_code_is_refused_too():
    old, renamed, extended = (version("plain", **fields) for fields in ({"tip": 0}, {"fee": 0}, {"tip": 0, "fee": 3}))
    renamed.__module__, sent = "moved", [old(cents=5, tip=7)] * 500
    for write, read in (
        (lambda one: one.encode_arguments([sent]), lambda one, data: one.decode_arguments(data)[0][0]),
        (lambda one: one.encode_result(sent), lambda one, data: one.decode_result(data)),
        (lambda _: payload.encode(sent), lambda one, data: one.decode_result(data)),
    ):
        stored = write(signature(list[old]))
        with pytest.raises(PayloadError, match="lost the field `tip` and gained `fee`"):
            read(signature(list[renamed]), stored)
        assert read(signature(list[extended]), stored) == [extended(5, 7, 3)] * 500
    stored = signature(tuple[old, datetime]).encode_result((sent[0], datetime(2027, 1, 1, tzinfo=UTC)))
    with pytest.raises(PayloadError, match="lost the field `tip`"):
        signature(tuple[renamed, datetime]).decode_result(stored)


@pytest.mark.parametrize("extra", ["ignore", "allow"])
def test_a_migration_moves_a_value_without_validating_it_again(extra):
    class Order(pydantic.BaseModel, extra=extra):
        total: after(int, to_cents) = 0
        first: Line | None = None
        fee: int = 3

        @pydantic.model_validator(mode="before")
        @classmethod
        def migrate(cls, data):
            return {{"cents": "total", "line": "first"}.get(key, key): one for key, one in data.items()}

    old = pydantic.create_model("Order", cents=(after(int, to_cents), ...), line=(Line, ...))
    received = payload.PLAIN.receive(payload.encode(old(cents=5, line={"cents": 1})), Order, "the order")
    for one in (received.value, payload.decode(received.validated, Order)):
        assert (one.total, one.first.cents, one.fee) == (500, 100, 3)


def test_a_model_with_extras_may_gain_a_field():
    old = pydantic.create_model("Order", __config__={"extra": "allow"})
    new = pydantic.create_model("Order", __config__={"extra": "allow"}, fee=(int, 3))
    assert payload.decode(payload.encode(old(gift=True)), new).model_dump() == {"fee": 3, "gift": True}


@driven
async def test_a_renamed_field_pauses_a_run_that_began_with_json(driver):
    def deployed(kind):
        @workflow
        async def flow(order: kind):
            await sleep(60)
            return order.cents

        return flow

    old, new = deployed(version("model", tip=0)), deployed(version("model", gratuity=0))
    run_id = await driver.start(old, {"cents": 5, "tip": 7})
    await driver.execute(run_id, old, timers=False)
    run = await driver.execute(run_id, new)
    assert (run.status, "gained `gratuity`" in run.error.message) == ("paused", True)


NAMESAKE = dataclass(type("Elder", (), {"__module__": "a_library"}))


def stored_by_a_former_class(value):
    """Only a library has a class of that name now."""
    return payload.encode(value).replace(b"Older", NAMESAKE.__name__.encode())


@pytest.mark.parametrize("family", FAMILIES)
def test_an_instance_of_a_renamed_class_is_rebuilt(family):
    sent, kind = version(family, "Older", tip=0)(cents=5), version(family, "Newer", tip=0)
    received = payload.PLAIN.receive(stored_by_a_former_class([sent]), list[kind | None], "the orders")
    assert [received.value[0].cents, payload.decode(received.validated, list[kind])[0].cents] == [500, 500]
    assert payload.decode(payload.encode(sent), kind).cents == 50_000  # its class exists, so it is other data
    assert payload.decode(stored_by_a_former_class(sent), version(family, "Newer", tip=0, fee=0)).cents == 50_000


def test_a_renamed_class_is_found_within_models():
    before = version("model", "Older")
    old = pydantic.create_model("Holder", lines=(collections.deque[before], ...))
    new = pydantic.create_model("Holder", lines=(collections.deque[Line], ...))
    for sent in (old(lines=[{"cents": 5}]), {"lines": [before(cents=5)]}):
        assert payload.decode(stored_by_a_former_class(sent), new).lines[0].cents == 500
    root = type("Older", (pydantic.RootModel[after(int, to_cents)],), {})
    renamed = type("Newer", (pydantic.RootModel[Annotated[int, "new", pydantic.AfterValidator(to_cents)]],), {})
    assert payload.decode(stored_by_a_former_class(root(5)), renamed).root == 500


@dataclass
class Paid:
    id: int


@dataclass
class Refunded:
    id: int


class Paper(enum.Enum):
    A4 = (210, 297)
    ISSUED = date(1922, 8, 18)
    RATIO = 1.41


REPEATED = datetime(2027, 10, 31, 2, 30, fold=1)
ITEMS = [Paid(1), Refunded(1), "007", Decimal("1.5"), Size.SMALL, 2**60 + 1, 0.5, (1,), [1], UUID(int=1), Line(cents=1)]


@pytest.mark.parametrize("container", [list, tuple, dict, "field"])
def test_a_union_of_containers_keeps_its_member(container):
    for item, other in itertools.permutations(ITEMS, 2):
        forms = {
            list: lambda kind: list[kind],
            tuple: lambda kind: tuple[kind, ...],
            dict: lambda kind: dict[str, kind],
        }
        form = forms.get(container, forms[list])
        hint = form(type(other)) | form(type(item))
        value = {"a": item} if container is dict else (item,) if container is tuple else [item]
        if container == "field":
            hint = pydantic.create_model("Holder", items=(hint, ...))
            value = hint.model_construct(items=value)
        for arrived in routes(value, hint):
            assert state(arrived) == state(value), hint


def test_json_may_name_the_items_of_such_a_member():
    assert from_json([{"$type": "Refunded", "id": 1}], list[Paid] | list[Refunded]) == [Refunded(1)]


@pytest.mark.parametrize(
    "value",
    [*Paper, time(9, tzinfo=ZoneInfo("Europe/Berlin")), time(9, tzinfo=UTC), time(9), time(9, fold=1), REPEATED],
)
def test_unusual_enums_and_times_arrive_as_they_were(value):
    holders = (
        dataclasses.make_dataclass("Holder", [("it", type(value))]),
        pydantic.create_model("Holder", it=type(value)),
    )
    for sent in (value, *(kind(it=value) for kind in holders)):
        assert {repr(one) for one in routes(sent, type(sent))} == {repr(sent)}


def test_a_union_of_one_generic_class_keeps_its_type_arguments():
    content = TypeVar("content")
    box = dataclasses.make_dataclass("Box", [("content", content)], bases=(Generic[content],))
    for item, other in itertools.permutations(ITEMS, 2):
        for arrived in routes(box(item), box[type(other)] | box[type(item)]):
            assert state(arrived) == state(box(item))


def test_a_fold_arrives_without_a_hint_too():
    for hinted, unhinted in routes((REPEATED, REPEATED), tuple[datetime | None, Any]):
        assert (hinted.fold, unhinted.fold, unhinted) == (1, 1, REPEATED)


def test_an_ordered_dict_keeps_its_order_under_a_plain_hint():
    (recent := collections.OrderedDict(a=1, b=2)).move_to_end("a")
    for hint in (Any, dict[str, int]):
        assert [list(one) for one in routes(recent, hint)] == [["b", "a"]] * 4
    (counts := collections.OrderedDict({1: 1, 2: 2})).move_to_end(1)
    assert [list(one.counts) for [one] in routes([Stock(counts)], list[Stock])] == [[2, 1]] * 4


@pytest.mark.parametrize("hint", [Any, dict, dict[date | str, int]])
def test_keys_that_would_merge_are_refused(hint):
    with pytest.raises(PayloadError, match=r"two keys of a dict have the same stored form\. It returned"):
        signature(hint).encode_result({date(2027, 1, 1): 1, "2027-01-01": 2})


@pytest.mark.parametrize("family", ["dataclass", "model"])
def test_a_generic_subclass_takes_its_type_arguments_through_its_bases(family):
    one, other = TypeVar("one"), TypeVar("other")
    define, root = (dataclass, ()) if family == "dataclass" else (lambda kind: kind, (pydantic.BaseModel,))

    @define
    class Result(*root, Generic[one, other]):
        pass

    @define
    class Fewer(Result[one, Any], Generic[one]):
        value: one

    @define
    class Swapped(Result[one, other], Generic[other, one]):
        value: other

    @define
    class Unrelated(Result[Any, Any], Generic[one, other]):
        value: one

    @define
    class Nested(Result[list[one], other], Generic[one, other]):
        value: one

    for sent, hint in (
        (Fewer(value=Decimal(5)), Result[Decimal, str]),
        (Swapped(value="402"), Result[Decimal, str]),
        (Unrelated(value="402"), Result[Decimal, str]),
        (Nested(value=Decimal(5)), Result[list[Decimal], str]),
    ):
        for arrived in routes(sent, hint):
            assert (isinstance(arrived, type(sent)), repr(arrived.value)) == (True, repr(sent.value))


def test_a_subclass_of_a_named_tuple_keeps_its_class():
    base = collections.namedtuple("Outcome", ["text"])
    failure = type("Failure", (base,), {})
    for sent in base("a"), failure("a"):
        assert [(type(one), one) for one in routes(sent, base)] == [(type(sent), sent)] * 4

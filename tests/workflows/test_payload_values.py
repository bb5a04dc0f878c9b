"""Values arrive as they were sent, or are refused. What 0.3.0 could read, it still reads."""

import collections
import enum
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import PurePosixPath
from typing import Any, Literal, NamedTuple, TypedDict, TypeVar
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest

from kvstore.runs import envelope, records, views
from kvstore.workflows.errors import PayloadError
from kvstore.workflows.values import payload
from tests.workflows.payloads import (
    BERLIN,
    TOKYO,
    Cat,
    Fox,
    Money,
    No,
    Order,
    Yes,
    from_json,
    routes,
    signature,
)

T = TypeVar("T")


@dataclass
class Later:
    until: datetime
    notes: list[str] = field(default_factory=list)


@dataclass
class Box[T]:
    content: T


@dataclass
class Animal:
    name: str


@dataclass
class Dog(Animal):
    breed: str


class Slot(msgspec.Struct, rename="camel", tag=True, omit_defaults=True):
    starts_at: datetime
    spare: int = 0


class Row(msgspec.Struct, array_like=True, tag=True):
    answer: Yes | No


class Pair(NamedTuple):
    answer: Yes | No
    count: int = 0


class Form(TypedDict):
    answer: Yes | No


class Colour(enum.Enum):
    RED = "red"


@attrs.define
class Account:
    _secret: str
    opened: datetime = TOKYO


class Swapped(pydantic.BaseModel):
    a: int = pydantic.Field(alias="b")
    b: int = pydantic.Field(alias="a")


@pydantic.dataclasses.dataclass
class Stock:
    count: int = pydantic.Field(ge=0)


ORDER = Order(
    euros=7,
    due=datetime(2027, 7, 1, tzinfo=BERLIN),
    pet=Fox(name="f"),
    token=pydantic.SecretStr("s"),
    link="https://example.com/a",
    path=PurePosixPath("/a"),
    gift=True,
)


@pytest.mark.parametrize(
    ("value", "hint"),
    [
        (TOKYO, datetime),
        ({"a": [TOKYO, TOKYO.astimezone(UTC)], TOKYO: 1}, Any),
        (datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=BERLIN), datetime),  # the repeated hour
        (datetime(2027, 3, 28, 2, 30, tzinfo=BERLIN), Any),  # the skipped hour
        (datetime(1880, 1, 1, 0, 0, 0, 1, tzinfo=BERLIN), datetime),  # an offset with seconds
        (datetime(2027, 1, 1), datetime),
        ([Later(TOKYO)], list[Later]),
        (Slot(TOKYO), Slot),
        ([Dog("a", "b")], list[Animal]),
        (
            (TOKYO, Decimal("1.10"), {UUID(int=1): {Colour.RED}}, b"\xff", timedelta(1)),
            tuple[datetime, Decimal, dict[UUID, set[Colour]], bytes, timedelta],
        ),
        ([No("a"), Yes("a"), None, Later(TOKYO), "a"], list[Yes | No | Later | str | None]),
        (Box(No("a")), Box[Yes | No]),
        ((Row(No("a")), Pair(No("b")), {"answer": No("c")}), tuple[Row, Pair, Form]),
        ([Decimal(1), "1", date(2027, 1, 1), TOKYO], list[str | Decimal | datetime | date]),
        (Dog("a", "b"), Animal | Dog),
        (Account("s"), Account),
        ({"a": [ORDER, None]}, dict[str, list[Order | None]]),
        ([Fox(name="a"), Cat(name="a"), 1], list[Cat | Fox | int]),
        (Swapped(a=1, b=2), Swapped),
        (Box(Stock(1)), Box[Stock]),
        (pydantic.RootModel[list[Cat | Fox]]([Fox(name="a")]), pydantic.RootModel[list[Cat | Fox]]),
        ([Box(Money(1)), Money(2), 3], list[Box[Money] | Money | int]),
        ([Yes("a")], Iterable[Yes]),
    ],
)
def test_round_trip(value, hint):
    assert [repr(one) for one in routes(value, hint)] == [repr(value)] * 4


def test_a_model_keeps_its_secrets_and_knows_which_fields_were_set():
    for order in routes(ORDER, Order):
        assert order == ORDER
        assert order.token.get_secret_value() == "s"
    assert [one.model_fields_set for one in routes(Order(euros=1), Order)] == [{"cents"}] * 4


@pytest.mark.parametrize(
    ("value", "hint", "message"),
    [
        (2**64, int, "cannot be stored"),
        (collections.deque(), Any, "deque"),
        (type("Name", (str,), {})("a"), Any, "Name"),
        (Cat(name="a"), Yes | No, "missing required field `by`"),
    ],
)
def test_refused(value, hint, message):
    with pytest.raises(PayloadError, match=message):
        signature(hint).encode_arguments([value])


def test_json_chooses_a_member_by_its_fields_or_by_name():
    assert from_json({"until": TOKYO.isoformat()}, Yes | No | Later) == Later(TOKYO)
    assert from_json({"by": "a", "$type": "No"}, Yes | No) == No("a")
    assert from_json({"name": "a", "breed": "b"}, Animal | Dog) == Dog("a", "b")
    assert from_json("off", Yes | No | Literal["off"]) == "off"
    with pytest.raises(PayloadError, match="fits each of Yes, No"):
        from_json({"by": "a"}, Yes | No)
    with pytest.raises(PayloadError, match="must be one of Yes, No"):
        from_json({"name": "a", "$type": "Animal"}, Yes | No)


def test_json_is_validated_and_errors_do_not_quote_it():
    order = from_json({"euros": 7, "due": TOKYO.isoformat()}, Order)
    assert (order.cents, order.due.hour) == (700, 8)
    for value, hint in (({"euros": -4321}, Order), ({"count": -4321}, Stock)):
        with pytest.raises(PayloadError, match="greater than") as caught:
            from_json(value, hint)
        assert "4321" not in str(caught.value)


def test_notes_are_stored_beside_the_bytes_that_an_older_release_reads():
    value = [Slot(TOKYO), Later(TOKYO), Row(No("a")), {Colour.RED: Decimal(1)}]
    entry = records.Entry("1", "step", "a", "completed", 0, value=payload.encode(value))
    stored = records.encode(entry)
    assert msgspec.msgpack.decode(stored[1:])["value"] == msgspec.msgpack.encode(value)
    assert records.decode(records.Entry, stored) == entry
    stored = signature(datetime).encode_arguments([TOKYO])
    assert msgspec.msgpack.decode(stored)["args"] == [TOKYO]
    assert views.to_json(views.value_of(envelope.from_input(stored))) == [TOKYO.isoformat()]


def test_a_run_of_an_older_release_sees_what_it_saw():
    old = payload.PLAIN.under(0)
    assert old.decode(payload.encode(TOKYO), datetime).tzinfo is UTC
    assert old.decode(payload.encode(Dog("a", "b")), Animal) == Animal("a")
    assert signature(Any).decode_arguments(payload.encode_input([TOKYO], "f", payload.PLAIN), old)[0][0].tzinfo is UTC


def test_plain_values_are_not_walked(monkeypatch):
    monkeypatch.setattr(payload, "Writer", None)
    monkeypatch.setattr(payload, "Reader", None)
    value = {"a": [1, 2]}
    for hint in (Any, dict[str, list[int]]):
        assert list(routes(value, hint)) == [value] * 4
    assert signature(Yes).decode_result(signature(Yes).encode_result(Yes("a"))) == Yes("a")

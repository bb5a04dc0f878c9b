"""The plans for models and dataclasses give exactly what the general writer, reader and copier give."""

import copy
import dataclasses
import enum
import random
from collections import Counter
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal
from uuid import UUID

import pydantic
import pytest

from kvstore.workflows import PayloadError
from kvstore.workflows.values import copies, payload, plans, writer
from kvstore.workflows.values.checks import Notices
from kvstore.workflows.values.instances import ClassLayout
from tests.workflows.payloads import BERLIN, payloads_of_0_6, signature


class Size(enum.StrEnum):
    SMALL = "s"


MOMENTS = [datetime(2030, 1, 1, tzinfo=zone, fold=fold) for zone in (UTC, BERLIN, None) for fold in (0, 1)]
FIELDS = [
    (int, [1]),
    (float, [0.5, 1]),
    (str, ["s"]),
    (bytes, [b"b"]),
    (int | str | None, [1, "s", None]),
    (Any, [1, None, [1], Decimal(1)]),
    (Decimal, [Decimal("1.10")]),
    (Decimal | str, [Decimal("1.10"), "1.10"]),
    (UUID, [UUID(int=1)]),
    (date, [date(2030, 1, 1)]),
    (datetime, MOMENTS),
    (time, [time(1), time(1, tzinfo=BERLIN)]),
    (timedelta, [timedelta(1)]),
    (Size, [Size.SMALL]),
    (Literal["s", 1], ["s", 1]),
    (Annotated[int, pydantic.Field(gt=0)], [1]),
    (tuple[int, ...], [(1, 2)]),
    (dict[str, int], [{"a": 1}, Counter("a")]),
]


class Shape:
    """A hint and its values. Two shapes of one seed have classes of the same names, and differ by `changes`."""

    def __init__(self, rng, changes, depth, path="R"):
        self.rng, self.form = rng, rng.choice(["field"] * 3 + ["list", "dict", "optional", "record"] * depth)
        self.form = "record" if path == "R" else self.form
        if self.form == "field":
            self.hint, self.values = rng.choice(FIELDS)
            if changes and changes.random() < 0.2:
                self.hint = changes.choice(FIELDS)[0]
        elif self.form == "record":
            self.parts = {name: Shape(rng, changes, depth - 1, path + name) for name in "abc"[: rng.randint(1, 3)]}
            hints = {name: part.hint for name, part in self.parts.items()}
            if rng.random() < 0.7:
                self.hint = pydantic.create_model(path, **{name: (hint, None) for name, hint in hints.items()})
            else:
                self.hint = dataclasses.make_dataclass(path, hints.items(), slots=rng.random() < 0.3)
        else:
            self.item = Shape(rng, changes, depth - 1, path + "_")
            hint = self.item.hint
            self.hint = {"list": list[hint], "dict": dict[str, hint], "optional": hint | None}[self.form]

    def value(self, *, may_misfit=False):
        rng = self.rng
        if may_misfit and rng.random() < 0.05:
            return rng.choice(rng.choice(FIELDS)[1])
        match self.form:
            case "field":
                return rng.choice(self.values)
            case "list":
                return [self.item.value(may_misfit=True) for _ in range(rng.randrange(3))]
            case "dict":
                return {key: self.item.value(may_misfit=True) for key in "xy"[: rng.randrange(3)]}
            case "optional":
                return rng.choice([None, self.item.value()])
        values = {name: part.value(may_misfit=True) for name, part in self.parts.items()}
        if dataclasses.is_dataclass(self.hint):
            return self.hint(**values)
        return self.hint.model_construct(set(rng.sample(sorted(values), rng.randint(0, len(values)))), **values)


def described(value):
    if isinstance(value, pydantic.BaseModel):
        return type(value), sorted(value.model_fields_set), described(vars(value))
    if dataclasses.is_dataclass(value):
        return type(value), [described(getattr(value, one.name)) for one in dataclasses.fields(value)]
    if isinstance(value, dict | list | tuple):
        return type(value), [described(one) for one in (value.items() if isinstance(value, dict) else value)]
    return repr(value)


def outcome(value, written_as, read_as, payloads):
    try:
        data = signature(written_as).encode_result(value, payloads)
    except PayloadError as error:
        return str(error)
    with Notices("the value") as notices:
        try:
            read, validated = payloads.read(data, read_as, "the value")
        except PayloadError as error:
            return data, str(error)
    return data, described(read), validated, notices.breaches, notices.restored


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize("seed", range(4))
def test_a_plan_changes_no_outcome(seed, monkeypatch):
    planned = 0
    for number in range(40 * seed, 40 * seed + 40):
        shape, changed = (Shape(random.Random(number), changes, 3) for changes in (None, random.Random(number)))
        for value in shape.value(), shape.value():
            cases = [(value, shape.hint, one.hint, payload.PLAIN) for one in (shape, changed)]
            cases.append((value, shape.hint, shape.hint, payloads_of_0_6()))
            outcomes = [outcome(*case) for case in cases]
            with monkeypatch.context() as patch:
                patch.setattr(plans, "build", lambda *_: None)
                patch.setattr(ClassLayout, "is_plain", lambda *_: False)
                patch.setattr(writer, "_is_only_named", lambda _: False)
                assert outcomes == [outcome(*case) for case in cases], (number, value)
            planned += plans.build(payload.PLAIN.load(outcomes[0][0]).value, shape.hint) is not None
            (copied,), _ = copies.copy_arguments((value,), {}, 1)
            assert copied is not value and described(copied) == described(copy.deepcopy(value))
    assert planned > 15


def test_a_model_with_nested_optional_and_standard_fields_has_a_plan():
    class Line(pydantic.BaseModel):
        price: Decimal
        due: date | None = None
        size: Size = Size.SMALL

    class Order(pydantic.BaseModel):
        lines: list[Line]
        by_name: dict[str, Line | None]
        at: datetime
        state: Literal["open"] = "open"

    lines = [Line(price=Decimal("1.10")), Line(price=Decimal(2), due=date(2030, 1, 1))]
    order = Order(lines=lines, by_name={"a": lines[0], "b": None}, at=MOMENTS[0])
    node = payload.PLAIN.load(signature(Order).encode_result(order)).value
    assert described(plans.build(node, Order)) == described(order)
    (copied,), _ = copies.copy_arguments((order,), {}, 1)
    assert copied.by_name["a"] is copied.lines[0] is not lines[0]

"""The plans for dataclasses store the same bytes, and give the same values and breaches, as the writer and reader."""

import dataclasses
import enum
import random
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID

import msgspec
import pytest

from kvstore.workflows import PayloadError
from kvstore.workflows.values import payload, plans, reader, snapshots
from kvstore.workflows.values.checks import Notices
from kvstore.workflows.values.instances import ClassLayout
from tests.workflows.payloads import BERLIN, TOKYO, payloads_of_0_6, signature

Kind = enum.Enum("Kind", {"A": "a", "B": "b"})
KINDS = [  # as later deployments may define it
    enum.Enum("Kind", {"A": "b", "B": "a"}),
    enum.Enum("Kind", {"C": "a", "B": "b"}),
    enum.Enum("Kind", {"A": 1, "B": "b"}),
    enum.IntEnum("Kind", {"A": 1, "B": 2}),
    enum.StrEnum("Other", {"A": "a", "B": "b"}),
    enum.Flag("Kind", {"A": 1, "B": 2}),
]


@dataclasses.dataclass
class Part:
    kind: Kind


@dataclasses.dataclass
class LargerPart(Part):
    size: int = 1


FIELDS = [
    *((int, 1), (float, 1), (float, 0.5), (bool, True), (str, "a"), (bytes, b"a"), (int | str, "1"), (Any, (1,))),
    *((Decimal, Decimal("1.10")), (UUID, UUID(int=5)), (date, date(2030, 1, 1)), (timedelta, timedelta(1))),
    *((datetime, TOKYO), (datetime, datetime(2030, 1, 1, fold=1)), (time, time(1, tzinfo=BERLIN)), (time, time(1))),
    *((Kind, Kind.A), (Kind | None, Kind.B), (Kind | None, None), (list[Kind], [Kind.A]), (list[Kind], (Kind.A,))),
    *((Part, Part(Kind.A)), (Part, LargerPart(Kind.B)), (LargerPart, LargerPart(Kind.A)), (list[Part], [])),
    *((Annotated[int, msgspec.Meta(gt=1)], 1), *((one, one.B) for one in KINDS)),
]


def draw(rng):
    """An instance, and the class by which it is read, which may have changed."""
    fields = dict(zip("abc", [rng.choice(FIELDS), rng.choice(FIELDS), (Kind, Kind.A)], strict=True))
    hints, options = {name: hint for name, (hint, _) in fields.items()}, {"slots": rng.random() < 0.3}
    value = dataclasses.make_dataclass("Line", hints.items(), **options)(*(one for _, one in fields.values()))
    match rng.randrange(12):
        case 0:
            hints["a"] = rng.choice(FIELDS)[0]
        case 1:
            hints["c"] = rng.choice(KINDS)
        case 2:
            del hints["b"]
        case 3:
            hints["d"] = hints.pop("b")
        case 4:
            options["namespace"] = {"__post_init__": lambda self: setattr(self, "a", None)}
        case 5 if not options["slots"]:
            value.other = [1]
        case 6:
            del value.b
    return value, dataclasses.make_dataclass("Line", hints.items(), **options)


def outcome(value, kind, payloads):
    data = signature(list[type(value)]).encode_result([value], payloads)
    with Notices("it") as notices:
        try:
            (read,), validated = payloads.read(data, list[kind], "it")
        except PayloadError as error:
            return data, str(error)
    return data, type(read), repr(snapshots.fields_of(read)), validated, notices.breaches, notices.restored


@pytest.mark.parametrize("seed", range(3))
def test_plans_change_no_outcome(seed, monkeypatch):
    rng = random.Random(seed)
    cases = [(*draw(rng), payload.PLAIN if rng.random() < 0.8 else payloads_of_0_6()) for _ in range(150)]
    planned = [outcome(*case) for case in cases]
    monkeypatch.setattr(plans, "build", lambda node, hint: None)
    monkeypatch.setattr(ClassLayout, "has_only_fields", lambda self, record: False)
    assert planned == [outcome(*case) for case in cases]


@pytest.mark.parametrize("options", [{}, {"slots": True, "frozen": True}])
def test_an_unchanged_dataclass_with_enums_is_not_taken_apart(options, monkeypatch):
    fields = {"id": int, "price": Decimal, "kind": Kind | None, "parts": list[LargerPart]}
    kind = dataclasses.make_dataclass("Line", fields.items(), **options)
    value, one = [kind(1, Decimal("1.10"), Kind.A, [LargerPart(Kind.B)])], signature(list[kind])
    monkeypatch.setattr(ClassLayout, "attributes_of", None)
    monkeypatch.setattr(reader.Reader, "_record", None)
    assert one.decode_result(one.encode_result(value)) == value

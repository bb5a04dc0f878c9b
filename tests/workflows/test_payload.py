"""Payloads come back by type hints, and unusable ones raise PayloadError."""

from __future__ import annotations  # many programs have it, so their hints are strings

from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal

import msgspec
import pytest

from kvstore.workflows.errors import PayloadError, PayloadTooLarge
from kvstore.workflows.values import payload
from kvstore.workflows.values.signatures import Signature


class Line(msgspec.Struct):
    price: Decimal


@dataclass
class Order:
    lines: tuple[Line, ...]
    placed: datetime


def ship(order: Order, note=None, *extra: Line, gift: Line | None = None, **more: Line) -> list[Order]:
    return [order]


LINE = Line(Decimal("1.10"))
ORDER = Order((LINE,), datetime(2030, 1, 1, tzinfo=UTC))
SHIP = Signature(ship, "ship")


def test_hints_restore_types():
    keywords = {"gift": LINE, "other": LINE}
    data = SHIP.encode_arguments((ORDER, {"price": LINE.price}, LINE), keywords)
    assert SHIP.decode_arguments(data) == ((ORDER, {"price": LINE.price}, LINE), keywords)
    assert SHIP.decode_result(SHIP.encode_result([ORDER])) == [ORDER]


def test_json_input_becomes_the_hinted_type():
    data = payload.encode([{"lines": [{"price": "1.10"}], "placed": "2030-01-01T00:00:00Z"}])
    assert SHIP.decode_arguments(data) == ((ORDER,), {})


def test_unusable_values():
    cycle = []
    cycle.append(cycle)
    for value in (object(), 2**64, "\udc80", cycle):
        with pytest.raises(PayloadError, match="the result of ship cannot be stored"):
            SHIP.encode_result(value)
    with pytest.raises(PayloadTooLarge, match="at most 262144"):
        SHIP.encode_result(bytes(262_144))
    with pytest.raises(PayloadError, match="missing a required argument: 'order'"):
        SHIP.encode_arguments(())
    with pytest.raises(PayloadError, match=r"argument 'order' of ship cannot be read as .*Order"):
        SHIP.encode_arguments((7,))


def test_local_types_resolve_only_if_the_function_uses_them():
    @dataclass
    class Local:
        number: int

    def make() -> Local:
        return Local(1)

    def take(value: Local):
        return value

    assert Signature(make, "make").decode_result(payload.encode(make())) == Local(1)
    with pytest.raises(PayloadError, match="at module level"):
        Signature(take, "take").encode_arguments([make()])

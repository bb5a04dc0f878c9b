"""A value that becomes a string for lack of a hint is reported once."""

from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import attrs
import pydantic
import pytest

from kvstore.workflows.values.payload import Signature
from kvstore.workflows.values.unhinted import sampler_for

PRICE = Decimal("1.10")
Untyped = attrs.make_class("Untyped", ["price"])
Checked = attrs.make_class("Checked", {"price": attrs.field(validator=attrs.validators.gt(0))})


@dataclass
class Typed:
    price: Decimal


class Model(pydantic.BaseModel):
    price: Any


@pytest.mark.parametrize(
    ("value", "hint", "warns"),
    [
        (PRICE, Any, True),
        ({"a": [PRICE]}, dict, True),
        ({"a": PRICE}, dict[str, Any] | None, True),
        ((1, PRICE), tuple[int, Any], True),
        (Untyped(PRICE), Untyped, True),
        (Typed(PRICE), Any, True),
        (PRICE, Decimal | None, False),
        ((PRICE, 1), tuple[Decimal, Any], False),
        ([Typed(PRICE)], list[Typed], False),
        (Checked(PRICE), Checked, False),
        (Model(price=PRICE), Model, False),
    ],
)
def test_the_warning_agrees_with_what_arrives(value, hint, warns, caplog):
    def function(unused: int, argument: hint) -> hint: ...

    sampler_for.cache_clear()
    for _ in range(3):
        signature = Signature(function, "it")
        assert (signature.decode_result(signature.encode_result(value)) != value) == warns
        signature.encode_arguments([1], {"argument": value})
    texts = [
        f"the {one} of it has a Decimal without a type hint, which arrives as a string" for one in ("result", "input")
    ]
    assert caplog.messages == texts * warns

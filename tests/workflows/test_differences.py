"""The check of a value agrees with a comparison of reprs, for random values under exact and vague hints."""

import dataclasses
import enum
import random
from datetime import date, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest

from kvstore.runs import json_numbers
from kvstore.workflows.values import differences, payload
from tests.workflows.payloads import TOKYO, Cat, Yes, signature

Size = enum.Enum("Size", "S")
LEAVES = [None, True, 7, 0.5, "text", b"x", Decimal("1.10"), UUID(int=5), date(2030, 1, 1), timedelta(1), TOKYO, Size.S]
LEAVES += [Yes("a"), Cat(name="a")]


def draw(rng, depth):
    """A value, its exact hint, and a hint in which some parts are `Any`."""
    form = rng.choice(["leaf", list, tuple, dict, set, "keys", "record"]) if depth else "leaf"
    if form == "leaf":
        exact = vague = type(value := rng.choice(LEAVES))
    elif form in (set, "keys"):
        kind = type(member := rng.choice(LEAVES[2:12]))
        value, origin, more = ({member}, set, ()) if form is set else ({member: 1}, dict, (int,))
        exact, vague = origin[kind, *more], origin[rng.choice([kind, Any]), *more]
    elif form is tuple:
        value, exacts, vagues = zip(draw(rng, depth - 1), draw(rng, depth - 1), strict=True)
        exact, vague = tuple[exacts], tuple[vagues]
    else:
        part, exact, vague = draw(rng, depth - 1)
        if form == "record":
            exact = vague = dataclasses.make_dataclass(f"Record{rng.getrandbits(32)}", [("part", exact)])
            value = exact(part)
        elif form is list:
            value, exact, vague = [part, part], list[exact], list[vague]
        else:
            value, exact, vague = {"key": part}, dict[str, exact], dict[str, vague]
    return value, exact, Any if rng.random() < 0.2 else vague


@pytest.mark.parametrize("seed", range(4))
def test_a_breach_is_found_exactly_if_the_value_changes_and_the_exact_hint_mends_it(seed):
    rng, changes = random.Random(seed), 0
    for _ in range(300):
        value, exact, vague = draw(rng, 3)
        assert signature(exact).write_result(value, payload.PLAIN).breach is None, (value, exact)
        read = signature(vague).decode_result(signature(vague).encode_result(value))
        changes += (changed := repr(read) != repr(value))
        written = signature(vague).write_result(value, payload.PLAIN)
        assert (written.breach is not None) == changed, (value, vague)
        if changed:
            assert (
                differences.fingerprint(signature(exact).decode_result(written.data), bases=True) == written.fingerprint
            )
            assert differences.fingerprint(read, bases=True) != written.fingerprint
        sent = payload.encode(value)
        read = payload.decode(sent, vague)
        found = differences.from_notes(payload.PLAIN.load(sent).value, read)
        assert (found is not None) == (repr(read) != repr(value)), (value, vague)
    assert 20 < changes < 130


@pytest.mark.parametrize("hint", [list[Decimal], list[float], set[Decimal], Any])
def test_a_long_number_of_json_is_plain_data(hint):
    sent = json_numbers.encode([json_numbers.parse("0.12345678901234567890123")], 1000)
    assert payload.PLAIN.load(sent).long_numbers
    assert len(payload.PLAIN.reading(noted=True).receive_signal(sent, hint, (), "it").value) == 1

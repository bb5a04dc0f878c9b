"""The check of a value agrees with a comparison of reprs, for random values under exact and vague hints."""

import random
from decimal import Decimal
from typing import Any

import pytest

from kvstore.runs import json_numbers
from kvstore.workflows.values import differences, payload
from tests.workflows.payloads import signature
from tests.workflows.samples import draw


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

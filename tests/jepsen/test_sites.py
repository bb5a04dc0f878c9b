"""Switches and failovers under faults keep their promises, and the checks notice when they do not."""

import pytest

from jepsen.sites.campaign import Campaign
from jepsen.sites.ledger import Ledger

WHOLE = {b"z/0": (b"2", 9), b"d/0/000000001": (b"x", 8), b"g/0/000000002": (b"x", 9)}


@pytest.mark.parametrize(
    ("records", "acknowledged", "revision", "is_switch", "kinds"),
    [
        (WHOLE, 2, 11, True, []),
        (WHOLE, 3, 11, False, []),
        (WHOLE, 3, 11, True, ["lost"]),
        (WHOLE, 2, 10, False, ["token fell"]),
        ({**WHOLE, b"z/0": (b"2", 7)}, 2, 11, True, ["not a cut"]),
        ({**WHOLE, b"z/0": (b"3", 9)}, 2, 11, True, ["not a cut", "torn"]),
    ],
)
def test_the_checks(records, acknowledged, revision, is_switch, kinds):
    ledger = Ledger()
    ledger.acknowledged[0], ledger.highest_revision = acknowledged, 10
    assert [kind for kind, _ in ledger.check(records, WHOLE, [99, revision], is_switch=is_switch)] == kinds


@pytest.mark.slow
@pytest.mark.timeout(600)
async def test_a_failover_and_a_switch_back(tmp_path):
    report = await Campaign(tmp_path, 1, print).run(["failover", "switch"])
    assert report.violations == []
    assert report.rounds == {"failover": 1, "switch": 1}
    assert report.faults

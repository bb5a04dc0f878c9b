"""Tests what kvctl top and doctor report about heavy keyspaces."""

import pytest

from kvstore.cli.diagnosis.doctor import WARNING, diagnose
from kvstore.server.api.dashboard.keyspace_load import HEAVIEST_MAX, heaviest
from kvstore.server.quotas.tenant_usage import KEYSPACE_LEASES_MAX
from tests.cli.doctor import THROTTLED, checks, evidence, observe, row, shown
from tests.server.api.sample_cluster import SampleCluster, busy


def test_doctor_names_the_heaviest_keyspace_when_another_is_shedding():
    rows = heaviest([row("shop", 50, 40), THROTTLED, row("bulk", 900)])
    (finding,) = diagnose(evidence(keyspaces=rows))
    assert (finding.check, finding.level) == ("overloaded", WARNING)
    assert "is bulk, with 90%" in finding.what
    assert finding.why.endswith(": 40 in shop")


def test_heavy_work_and_rate_limits_alone_are_no_problem():
    assert checks(evidence(keyspaces=heaviest([row("bulk", 900), THROTTLED]))) == []


def test_a_light_keyspace_that_is_shedding_is_not_left_out():
    rows = heaviest([row("light", 1, 5), *(row(f"k{number}", 100 + number) for number in range(20))])
    assert (len(rows), rows[0]["name"], rows[-1]["name"]) == (HEAVIEST_MAX, "k19", "light")


def test_doctor_warns_before_the_limit_on_leases():
    one = evidence()
    one.keyspaces = [row("few", 0, leases=9), row("many", 0, leases=KEYSPACE_LEASES_MAX - 1)]
    assert checks(one) == [("many_leases", WARNING)]


@pytest.mark.parametrize(("columns", "rows"), [(120, 40), (80, 24)])
def test_top_lists_the_heaviest_first_and_fits_the_terminal(columns, rows):
    usage = heaviest([row("x" * 63, 20), row("bulk", 9_000, 700, leases=3), *(row(name, 1) for name in "abcdefgh")])
    lines = shown(observe(busy(SampleCluster(nodes=3)), keyspaces=usage), columns=columns, rows=rows)
    assert len(lines) <= rows
    at = next(number for number, line in enumerate(lines) if line.startswith("KEYSPACE"))
    assert lines[at + 2].split()[:6] == ["bulk", "shedding", "9,000", "700", "5", "3"]

"""The deployments benchmark compares equal loads and counts only real results."""

import threading

import pytest

from benchmarks.deployments import generator
from benchmarks.deployments.__main__ import ROWS, figures
from benchmarks.deployments.generator import Job, Sample


def test_both_sides_have_the_same_number_of_callers():
    for row in ROWS.values():
        assert len({side.processes * side.clients * side.callers for side in (row.side, row.baseline)}) == 1


def test_a_ratio_pairs_the_samples_of_one_round():
    measured, baseline = ([Sample(rate, 1, 0.5) for rate in rates] for rates in ([100, 200, 900], [100, 400, 300]))
    assert figures(measured, baseline) == ["200 / 300", "1.00", "0.50–3.00", "5,000 / 3,333", "2,500 / 1,667"]


async def test_a_get_without_the_value_fails_the_sample(monkeypatch):
    async def connect(*_):
        return None, lambda key: b"", bytes

    monkeypatch.setattr(generator, "connect", connect)
    sizes = dict.fromkeys(("keys", "seconds", "processes", "clients", "callers"), 1)
    job = Job(library="SyncClient", endpoints=[], server_pids=[], workload="get", **sizes)
    with pytest.raises(ValueError, match="a get returned"):
        await generator.generate(job, [b"a"], threading.Barrier(1))

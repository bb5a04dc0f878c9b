"""Ten times the load that three real nodes carry, from clients who do not wait for answers.

Bounds here are loose (other programs share the machine, and take most of it for seconds); benchmarks/overload.py
measures longer, and tests/replica/test_admission.py holds the admission to its promise on a clock of its own.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks.overload import UNTOUCHED, Line, Overload
from kvstore.testing.process_cluster import ProcessCluster

FACTOR = 10
ROUNDS_MAX = 4
RSS_MIB_MAX = 400.0  # idle 50; the tables may hold 64 MiB, the flush as much, and what was read from sockets
WAIT_MS_MAX = 5_000.0  # the default deadline: what was accepted is answered in time


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "lanes"), [("stream", 32), ("rest", 1_500)])
async def test_ten_times_the_load_is_refused_early_and_costs_little_goodput(
    tmp_path: Path, kind: str, lanes: int
) -> None:
    lines: list[tuple[Line, Line]] = []
    async with ProcessCluster(tmp_path) as cluster:
        await cluster.keep_leaders()
        await cluster.ask("n1", "PATCH", "/v1/settings", UNTOUCHED)
        overload = Overload(cluster, kind, lanes=lanes, frame=16)
        await overload.open()
        try:
            capacity = await overload.capacity(1.0, callers=512)
            for _ in range(ROUNDS_MAX):
                usual = await overload.level(0.8, 0.8 * capacity, 1.0)
                much = await overload.level(FACTOR, FACTOR * capacity, 2.0)
                lines.append((usual, much))
                assert much.rss < RSS_MIB_MAX
                assert much.hints == pytest.approx(much.refused), "each refusal says when to come again"
                if much.goodput >= 0.6 * usual.goodput and much.p99 < WAIT_MS_MAX:
                    break
        finally:
            overload.close()
    usual, much = lines[-1]
    assert much.goodput >= 0.6 * usual.goodput, lines
    assert much.p99 < WAIT_MS_MAX, lines
    assert much.refused + much.unsent > much.goodput, lines

"""Offers three real nodes ten times their capacity from open-loop clients.

Goodput and latency depend on the machine: benchmarks/overload.py measures them, and
tests/server/replica/test_admission.py checks admission control in virtual time.
"""

from pathlib import Path

import pytest

from benchmarks.overload import UNTOUCHED, Line, Overload
from kvstore.testing.process_cluster import ProcessCluster

FACTOR = 10
ROUNDS_MAX = 4
RSS_MIB_MAX = 400.0  # 50 when idle, up to 64 MiB each for the tables and the flush, plus data read from sockets


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "lanes"), [("stream", 32), ("rest", 1_500)])
async def test_overload_is_shed_with_bounded_memory(tmp_path: Path, kind: str, lanes: int) -> None:
    lines: list[Line] = []
    async with ProcessCluster(tmp_path) as cluster:
        await cluster.keep_leaders()
        await cluster.ask("n1", "PATCH", "/v1/settings", UNTOUCHED)
        overload = Overload(cluster, kind, lanes=lanes, frame=16)
        await overload.open()
        try:
            capacity = await overload.capacity(1.0, callers=512)
            for doublings in range(ROUNDS_MAX):  # on a busy machine, the capacity is underestimated
                factor = FACTOR << doublings
                much = await overload.level(factor, factor * capacity, 2.0)
                lines.append(much)
                assert much.rss < RSS_MIB_MAX
                assert much.hints == pytest.approx(much.refused), "each refusal has a retry delay"
                if much.goodput > 0 and much.refused + much.unsent > 0:
                    break
        finally:
            overload.close()
    assert much.goodput > 0, lines
    assert much.refused + much.unsent > 0, lines

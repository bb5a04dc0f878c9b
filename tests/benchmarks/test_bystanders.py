"""The bystander benchmark runs, and counts only work that was done."""

import asyncio
import subprocess
import sys

import pytest

from benchmarks.bystanders.latency import beside
from benchmarks.compare.wire import WireError
from benchmarks.overload import Frame, StreamLane, Tally
from kvstore import operations as ops
from kvstore.base.errors import Code
from kvstore.wire.stream import Results, encode


async def test_a_get_without_a_value_fails_the_sample():
    with pytest.raises(WireError, match="no value"):
        await beside("idle", asyncio.sleep(0), {"here": lambda: asyncio.sleep(0, None)})


async def test_a_frame_with_a_failed_operation_is_not_goodput():
    tally = Tally()
    lane = StreamLane(lambda: tally, None, iter(()))
    lane._in_flight = {number: (Frame.of("batches", [], 100), 1, 0) for number in (1, 2)}
    lane._on_message(encode([Results(1, 0, [7]), Results(2, 0, [ops.Failure(Code.OVERLOADED, "busy")])]))
    assert (tally.accepted.count, tally.refused.count, tally.keys, tally.kinds) == (1, 1, 100, {"batches": 1})


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_smoke_run_reports_every_part(tmp_path):
    command = [sys.executable, "-m", "benchmarks.bystanders", "--smoke", "--folder", str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    for label in "lists per second", "Backup: get p99", "leases lost", "unknown outcomes", "alive after", "to 0.3.0":
        assert label in done.stdout

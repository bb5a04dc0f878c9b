"""Goal: a delay of a loop is told with its length, whose time it was, and where; and the page is what was measured.

Method: a watch on a loop of its own in a process of its own, that is held up in two ways; made-up stalls; the page."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.stalls import report
from benchmarks.stalls.report import Run, Stall

DOCS = Path(__file__).parents[2] / "docs"
PUBLISHED = DOCS.parent / "benchmarks" / "published"
ROOT = Path(__file__).parents[2]
HELD_UP = """
import asyncio, sys, time
from pathlib import Path
from benchmarks.stalls.watch import Watch

def computes(seconds):
    until = time.thread_time() + seconds
    while time.thread_time() < until:
        pass

def waits(seconds):
    time.sleep(seconds)

async def main():
    Watch(Path(sys.argv[1])).start()
    await asyncio.sleep(0.05)
    computes(0.06)
    await asyncio.sleep(0.05)
    waits(0.06)
    await asyncio.sleep(0.05)

asyncio.run(main())
"""


def test_the_watch_tells_work_from_waiting(tmp_path: Path) -> None:
    out = tmp_path / "stalls"
    subprocess.run([sys.executable, "-c", HELD_UP, str(out)], check=True, cwd=ROOT, timeout=30)
    told = report.read_stalls("n1", out)
    (working,) = [one for one in told if one.stacks and "computes" in one.stacks[0][1]]
    assert working.cpu > 50
    assert working.own >= working.cpu
    (waiting,) = [one for one in told if one.stacks and "waits" in one.stacks[0][1]]
    assert waiting.cpu < 20
    assert waiting.late > 40


def stall(late: float, *, cpu: float = 1.0, queued: float = 0.0, others: float = 0.0) -> Stall:
    return Stall("n1", 0.0, late, cpu, queued, others, 0.0, 0, ((3, "a.py:1 f < b.py:2 g"),))


def made_up() -> Run:
    run = Run(taken="2026-01-01", seconds=60, machine={"cores": 2}, load=[1.5, 2.0], done={"callers": 1_000})
    run.pace = [9.1, 17.8]
    run.ticks = {"n1": [("0.05", 100), ("0.1", 2), ("+Inf", 0)]}
    run.stalls = report.worst([stall(70, cpu=20, queued=50), stall(30, cpu=25), stall(40, others=38)])
    return run


@pytest.mark.parametrize(
    ("one", "own"),
    [
        (stall(70, cpu=20, queued=45), 25),
        (stall(70, cpu=20, queued=60), 20),
        (stall(70, cpu=5), 70),
        (stall(70, cpu=5, others=200), 5),
    ],
)
def test_what_is_our_own(one: Stall, own: float) -> None:
    assert one.own == own


def test_the_worst_is_told_and_judged(tmp_path: Path) -> None:
    run = made_up()
    assert run.passed
    text = report.tables(run)
    assert "30.0 ms caused by the node (50 ms target met), 70.0 ms including waits for a CPU" in text
    assert "25.0 ms of CPU time" in text
    assert "1.5 to 2.0; a fixed calibration task took 9 to 18 ms of CPU" in text
    assert "Completed, by workload: 1,000 callers." in text
    assert "| up to 100 ms | 2 |" in text
    assert "more" not in text.split("|---")[1].split("top stack")[0], "rows without anything are left out"
    report.write(run, tmp_path / "stalls.json")
    assert report.read(tmp_path / "stalls.json") == run
    run.stalls.append(stall(80))
    assert not run.passed


def test_the_metric_is_read_as_buckets() -> None:
    lines = [
        f'{report.METRIC}_bucket{{le="{bound}"}} {count}' for bound, count in (("0.05", 7), ("0.1", 9), ("+Inf", 9))
    ]
    assert report.read_metric("\n".join(lines)) == [("0.05", 7), ("0.1", 2), ("+Inf", 0)]


def test_the_page_is_made_of_the_published_run() -> None:
    text = (DOCS / "benchmarks.md").read_text()
    assert report.renewed(text, report.read(PUBLISHED / "stalls.json")) == text

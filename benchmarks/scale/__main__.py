"""Measure throughput, latency and CPU by number of keys, shards and nodes, and by value size.

python -m benchmarks.scale                 about 15 minutes; results in bench-runs/
python -m benchmarks.scale --quick         about 4 minutes
python -m benchmarks.scale --axes shards   one axis only
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import sys
import tempfile
import time
from pathlib import Path

import uvloop

from benchmarks.compare.__main__ import machine
from benchmarks.scale import page, plot, results
from benchmarks.scale.points import SCALES, Axis, Scale
from benchmarks.scale.results import Run
from benchmarks.scale.subject import Others, Subject
from kvstore.base.errors import KVError

DOCS = Path(__file__).parents[2] / "docs"
PUBLISHED = DOCS.parent / "benchmarks" / "published"
WORKLOADS = ("put", "get")
FAILURES = (OSError, KVError, AssertionError, TimeoutError, ExceptionGroup)


def tell(line: str) -> None:
    print(line, flush=True)


async def measure(scale: Scale, axes: list[Axis], run: Run, *, folder: Path, save: Path) -> None:
    for axis in axes:
        async with contextlib.AsyncExitStack() as stack:
            subjects: list[Subject] = []
            for point in scale.on(axis):
                path = folder / f"{axis}-{point.size}"
                path.mkdir()
                try:
                    subjects.append(await stack.enter_async_context(Subject(point, path)))
                except FAILURES as error:
                    fail(run, f"{axis} {point.size:,} could not be prepared: {error!r}")
                    continue
                tell(f"{axis} {point.size:,} is ready (processes {', '.join(map(str, subjects[-1].pids()))})")
            for number in range(scale.rounds):
                await take_turns(scale, subjects, run, number)
            for subject in subjects:
                run.asked += await subject.asked()
        results.write(run, save)


async def take_turns(scale: Scale, subjects: list[Subject], run: Run, number: int) -> None:
    others = Others(subjects)
    for workload in WORKLOADS:
        for subject in subjects:
            try:
                turn = await subject.turn(
                    workload, round=number, seconds=scale.seconds, warmup=scale.warmup, others=others
                )
            except FAILURES as error:
                fail(run, f"{workload} on {subject.point.axis} {subject.point.size:,}: {error!r}")
                continue
            run.turns.append(turn)
            tell(
                f"  {turn.axis} {turn.size:12,} {workload}: {turn.rate:9,.0f} /s  p50 {turn.p50:7.2f}  "
                f"p99 {turn.p99:7.2f} ms  CPU {turn.server_us:8.1f} us  others {turn.others:.1f}"
                + (f"  {turn.errors} ERRORS" if turn.errors else "")
            )


def fail(run: Run, line: str) -> None:
    run.failures.append(line)
    tell(f"FAILED: {line}")


def publish(run: Run) -> None:
    results.write(run, PUBLISHED / "scale.json")
    run = results.read(PUBLISHED / "scale.json")  # render the rounded values, as they were saved
    path = DOCS / "benchmarks.md"
    path.write_text(page.renewed(path.read_text(), run))
    plot.draw(run, DOCS / "scale.png")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", dest="scale", action="store_const", const="quick", default="usual")
    parser.add_argument("--full", dest="scale", action="store_const", const="full", help="include 10 million keys")
    parser.add_argument(
        "--smoke",
        dest="scale",
        action="store_const",
        const="smoke",
        help="minimal run that only checks the benchmark itself",
    )
    parser.add_argument("--axes", default=",".join(Axis), help="of " + ", ".join(Axis))
    parser.add_argument("--folder", help="data directory, on a real disk [default: a temporary directory]")
    parser.add_argument("--out", type=Path, help="folder for scale.json and .png [bench-runs/DATE-TIME]")
    parser.add_argument("--publish", action="store_true", help="update docs/benchmarks.md and benchmarks/published/")
    parser.add_argument("--from", dest="source", type=Path, help="print a saved result instead of measuring")
    arguments = parser.parse_args()
    if arguments.source:
        run = results.read(arguments.source)
    else:
        out = arguments.out or Path("bench-runs") / time.strftime("%Y%m%d-%H%M%S")
        out.mkdir(parents=True, exist_ok=True)
        axes = [Axis(name) for name in arguments.axes.split(",")]
        with (
            tempfile.TemporaryDirectory(prefix="kvstore-scale-", dir=arguments.folder) as folder,
            asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
        ):
            run = Run(taken=time.strftime("%Y-%m-%d"), mode=arguments.scale, machine=machine(Path(folder)))
            if run.machine["file_system"] == "tmpfs":
                sys.exit(f"{folder} is on tmpfs, where fsync is free: pass --folder with a directory on a disk")
            work = measure(SCALES[arguments.scale], axes, run, folder=Path(folder), save=out / "scale.json")
            runner.run(work)
        drawn = plot.draw(run, out / "scale.png")
        tell(f"results are in {out}" + ("" if drawn else "; for a plot, run pip install 'kvstore[bench]'"))
    tell(page.tables(run))
    if arguments.publish:
        publish(run)


if __name__ == "__main__":
    main()

"""Measure throughput, latency and CPU by number of keys, shards and nodes, and by value size.

python -m benchmarks.scale                 about 15 minutes; results in bench-runs/
python -m benchmarks.scale --quick         about 4 minutes
python -m benchmarks.scale --axes shards   one axis only
"""

from __future__ import annotations

import argparse
import contextlib
import time
from pathlib import Path

from benchmarks.command import Command, machine, make_parser, tell
from benchmarks.scale import page, plot, results
from benchmarks.scale.points import SCALES, Axis, Scale
from benchmarks.scale.results import Run
from benchmarks.scale.subject import Others, Subject
from kvstore.base.errors import KVError

WORKLOADS = ("put", "get")
FAILURES = (OSError, KVError, AssertionError, TimeoutError, ExceptionGroup)


async def measure(arguments: argparse.Namespace, folder: Path, save: Path) -> Run:
    run = Run(taken=time.strftime("%Y-%m-%d"), mode=arguments.scale, machine=machine(folder))
    scale = SCALES[arguments.scale]
    axes = [Axis(name) for name in arguments.axes.split(",")]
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
    return run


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


def main() -> None:
    parser = make_parser(__doc__, scale="usual")
    parser.add_argument("--quick", dest="scale", action="store_const", const="quick")
    parser.add_argument("--full", dest="scale", action="store_const", const="full", help="include 10 million keys")
    parser.add_argument("--axes", default=",".join(Axis), help="of " + ", ".join(Axis))
    Command(
        name="scale",
        measure=measure,
        read=results.read,
        write=results.write,
        draw=plot.draw,
        tables=page.tables,
        update_page=page.renewed,
    ).main(parser)


if __name__ == "__main__":
    main()

"""Counts bytecodes per operation on three nodes, and compares them with the stored figures.

The exit code is 0 if every count is within 2% of its figure, 1 if not, and 2 if there is no verdict.
"""

import argparse
import asyncio
import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from benchmarks.cost import budget, meter, report
from benchmarks.cost.counter import PACKAGES
from benchmarks.cost.loads import ROWS
from benchmarks.cost.lockstep import MeterError
from benchmarks.run import ROOT

OVER_BUDGET, NO_VERDICT, INTERRUPTED = 1, 2, 130


def _parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.cost", description=__doc__)
    parser.add_argument("--only", action="append", metavar="TEXT", help="the rows with this in their name; repeatable")
    parser.add_argument("--checkout", type=Path, default=ROOT, metavar="DIR", help="measure its kvstore and raft")
    parser.add_argument("--figures", type=Path, default=budget.FILE, metavar="FILE", help="instead of figures.json")
    parser.add_argument("--update", action="store_true", help="store the counts that are not within their limits")
    parser.add_argument("--reason", default="", metavar="TEXT", help="why a figure rises or is added; it is stored")
    options = parser.parse_args(arguments)
    for text in options.only or ():
        if not any(text in row for row in ROWS):
            parser.error(f"no row has {text!r} in its name. The rows are: {', '.join(ROWS)}")
    if not all((options.checkout / package / "__init__.py").is_file() for package in PACKAGES):
        parser.error(f"{options.checkout} lacks the package {' or '.join(PACKAGES)}")
    if options.reason and not options.update:
        parser.error("--reason needs --update")
    return options


async def _measure(checkout: Path, rows: Sequence[str]) -> Mapping[str, budget.Counts]:
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)  # cleans up, like Ctrl-C
    return await meter.measure(checkout, rows)


def _run(options: argparse.Namespace) -> int:
    figures = budget.read(options.figures)
    rows = [row for row in ROWS if any(text in row for text in options.only or [""])]
    measured = asyncio.run(_measure(options.checkout.resolve(), rows))
    print(report.render(figures, measured))
    if options.update:
        new = budget.updated(figures, measured, ROWS, options.reason)
        changed = [row for row in figures.rows | new.rows if figures.rows.get(row) != new.rows.get(row)]
        budget.write(options.figures, new)
        print(f"\nChanged in {options.figures}: {', '.join(changed) or 'nothing'}")
        return 0
    if obsolete := [row for row in figures.rows if row not in ROWS]:
        print(f"\nNo load counts {', '.join(obsolete)}. Restore the load, or drop its figure with --update.")
    verdicts = {budget.judge(figures.rows.get(row), counts) for row, counts in measured.items()}
    return 0 if verdicts == {budget.Verdict.OK} and not obsolete else OVER_BUDGET


def main(arguments: Sequence[str] | None = None) -> int:
    try:
        return _run(_parse(arguments))
    except (budget.BudgetError, MeterError) as error:
        print(f"error: {error}", file=sys.stderr)
        return NO_VERDICT
    except KeyboardInterrupt, asyncio.CancelledError:
        return INTERRUPTED


if __name__ == "__main__":
    sys.exit(main())

"""A run as a picture: rate and p99 by the number of callers, for each store. Needs matplotlib, the `bench` extra."""

from __future__ import annotations

from operator import attrgetter
from pathlib import Path

from benchmarks.compare.page import TITLES
from benchmarks.compare.results import MIXES, Run

COLUMNS = ("put", "get", "mixed", "ycsb-a", "scan")
COLOURS = {
    "kvstore": "#0b6e4f",
    "kvstore-lease": "#6cc3a0",
    "etcd": "#c1440e",
    "zookeeper": "#4a5f8c",
    "redis": "#8a8a8a",
}


def draw(run: Run, path: Path) -> bool:
    """False where matplotlib is not installed."""
    try:
        import matplotlib
    except ImportError:
        return False
    matplotlib.use("Agg")
    from matplotlib import pyplot, ticker

    cells = run.cells(MIXES)
    keys = min(cell.keys for cell in cells) if cells else 0
    callers = {name: {one.callers for one in cells if (one.workload, one.keys) == (name, keys)} for name in COLUMNS}
    columns = [name for name in COLUMNS if len(callers[name]) > 1]  # one number of callers is no curve
    if not columns:
        return False
    figure, axes = pyplot.subplots(2, len(columns), figsize=(4 * len(columns), 7), squeeze=False)
    for at, workload in enumerate(columns):
        mine = sorted(
            (cell for cell in cells if cell.workload == workload and cell.keys == keys), key=attrgetter("callers")
        )
        for row, (name, unit) in enumerate((("rate", "operations/s"), ("p99", "p99, ms"))):
            plot = axes[row][at]
            for store in run.stores:
                points = [(cell.callers, run.median(store, cell, attrgetter(name))) for cell in mine]
                points = [(at_once, told) for at_once, told in points if told is not None]
                if points:
                    plot.plot(*zip(*points, strict=True), marker="o", label=TITLES[store], color=COLOURS[store])
            plot.set_yscale("log")
            plot.set_xscale("log")
            plot.set_xticks(sorted(callers[workload]), [f"{at_once:,}" for at_once in sorted(callers[workload])])
            plot.xaxis.set_minor_locator(ticker.NullLocator())
            plot.set_title(workload)
            plot.set_xlabel("callers")
            plot.set_ylabel(unit)
            plot.grid(visible=True, which="both", alpha=0.2)
    lines = {line.get_label(): line for plot in axes[0] for line in plot.get_lines()}
    figure.legend(lines.values(), lines.keys(), loc="lower center", ncols=len(lines), fontsize=9)
    figure.suptitle(f"{run.taken}, {run.machine['cores']} cores, fsync on, {keys:,} keys of 16 bytes, values of 100")
    figure.tight_layout(rect=(0, 0.05, 1, 1))
    figure.savefig(path, dpi=90)
    pyplot.close(figure)
    return True

"""A run as a picture: rate, p99 and CPU along each axis. Needs matplotlib, the `bench` extra."""

from __future__ import annotations

from operator import attrgetter
from pathlib import Path

from benchmarks.scale.page import size_text
from benchmarks.scale.points import Axis
from benchmarks.scale.results import Run

ROWS = (("rate", "operations/s"), ("p99", "p99, ms"), ("server_us", "CPU of all nodes, us per operation"))
COLOURS = {"put": "#c1440e", "get": "#0b6e4f"}


def draw(run: Run, path: Path) -> bool:
    """False where matplotlib is not installed, or no axis has two points."""
    try:
        import matplotlib
    except ImportError:
        return False
    matplotlib.use("Agg")
    from matplotlib import pyplot

    axes = [axis for axis in Axis if len(run.sizes(axis)) > 1]  # one point is no curve
    if not axes:
        return False
    figure, plots = pyplot.subplots(len(ROWS), len(axes), figsize=(4 * len(axes), 9), squeeze=False)
    for column, axis in enumerate(axes):
        sizes = run.sizes(axis)
        for row, (name, unit) in enumerate(ROWS):
            plot = plots[row][column]
            for workload in run.workloads(axis):
                points = [(size, run.median(axis, size, workload, attrgetter(name))) for size in sizes]
                told = [(size, figure) for size, figure in points if figure is not None]
                plot.plot(*zip(*told, strict=True), marker="o", label=workload, color=COLOURS.get(workload))
            plot.set_xscale("log")
            plot.set_yscale("log")
            plot.set_xticks(sizes, [size_text(axis, size) for size in sizes], rotation=30, fontsize=8)
            plot.minorticks_off()
            plot.set_ylabel(unit, fontsize=8)
            plot.grid(visible=True, which="both", alpha=0.2)
        plots[0][column].set_title(axis.value)
    plots[0][0].legend()
    figure.suptitle(f"{run.taken}, {run.machine['cores']} cores for all nodes and the client, fsync on")
    figure.tight_layout()
    figure.savefig(path, dpi=80)
    pyplot.close(figure)
    return True

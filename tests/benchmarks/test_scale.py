"""Goal: what is published of growth is what was measured. Method: a run made up by hand; the published page itself; and
the points, which must differ in one thing only."""

from __future__ import annotations

from dataclasses import fields
from pathlib import Path

import pytest

from benchmarks.scale import page, plot, results
from benchmarks.scale.points import FULL, QUICK, SMOKE, USUAL, Axis, Point, Scale, of_values
from benchmarks.scale.results import Asked, Run, Turn

DOCS = Path(__file__).parents[2] / "docs"
PUBLISHED = DOCS.parent / "benchmarks" / "published"


def turn(size: int, number: int, cpu: float, *, workload: str = "put", axis: Axis = Axis.SHARDS) -> Turn:
    return Turn(
        axis=axis,
        size=size,
        workload=workload,
        round=number,
        callers=512,
        operations=1_000,
        seconds=2.0,
        errors=0,
        p50=1.0,
        p99=2.0,
        server_cpu=cpu,
        client_cpu=0.1,
        written=4_096,
        others=0.1,
    )


def made_up() -> Run:
    """Three rounds in which 16 shards cost 2, 3 and 1.5 times what one costs; ratios of medians would give 3."""
    machine = {"cores": 2, "file_system": "ext4", "python": "3.11", "load_before": 0.1}
    run = Run(taken="2026-01-01", mode="quick", machine=machine)
    for number, (one, many) in enumerate(((0.01, 0.02), (0.02, 0.06), (0.04, 0.06))):
        run.turns += [turn(1, number, one), turn(16, number, many)]
    run.asked = [Asked(axis="shards", size=16, page="/metrics", bytes=2_048, cpu=0.004, anonymous=64 << 20)]
    return run


def test_growth_is_the_median_of_the_rounds_ratios() -> None:
    run = made_up()
    assert run.growth(Axis.SHARDS, 16, "put") == pytest.approx(2.0)
    assert run.median(Axis.SHARDS, 16, "put", lambda one: one.server_us) == pytest.approx(60.0)
    text = page.tables(run)
    assert "| 16 | 500 | 1.00 | 2.00 | 60.0 | 2.00 |" in text
    assert "| 16 | 4 (2) | 64 |" in text
    assert "shared" not in text
    assert "Keys" not in text, "nothing was measured there"


def test_a_run_survives_its_json(tmp_path: Path) -> None:
    run = made_up()
    results.write(run, tmp_path / "scale.json")
    assert results.read(tmp_path / "scale.json") == run


def test_plot(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    assert plot.draw(made_up(), tmp_path / "scale.png")
    assert (tmp_path / "scale.png").stat().st_size > 1_000
    one = made_up()
    one.turns = [turn for turn in one.turns if turn.size == 1]
    assert not plot.draw(one, tmp_path / "other.png"), "one point is no curve"


@pytest.mark.parametrize("scale", [USUAL, FULL, QUICK, SMOKE])
def test_along_an_axis_one_thing_grows(scale: Scale) -> None:
    changing = {Axis.KEYS: {"keys"}, Axis.SHARDS: {"shards"}, Axis.NODES: {"nodes"}}
    for axis in Axis:
        points = scale.on(axis)
        assert [point.size for point in points] == sorted({point.size for point in points})
        names = [field.name for field in fields(Point) if field.name != "size"]
        differing = {name for name in names if len({getattr(point, name) for point in points}) > 1}
        assert differing <= changing.get(axis, {"value_bytes", "keys", "callers"})


def test_large_values_are_few_and_not_all_on_their_way_at_once() -> None:
    point = of_values(1 << 20)
    assert point.keys * point.value_bytes <= 64 << 20
    assert point.callers * point.value_bytes <= 8 << 20


def test_the_page_is_made_of_the_published_run() -> None:
    text = (DOCS / "benchmarks.md").read_text()
    assert page.renewed(text, results.read(PUBLISHED / "scale.json")) == text

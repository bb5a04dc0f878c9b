"""Goal: what is published is what was measured: medians of ratios, verdicts, and a page that matches its JSON.

Method: a run made up by hand, whose figures can be worked out in the head; the published page itself.
"""

from __future__ import annotations

from dataclasses import replace
from operator import attrgetter
from pathlib import Path

import pytest

from benchmarks.compare import page, plot, results
from benchmarks.compare.goals import verdicts
from benchmarks.compare.results import BULK, MIXES, Cell, MemorySample, Run, Turn

DOCS = Path(__file__).parents[2] / "docs"
PUBLISHED = DOCS.parent / "benchmarks" / "published"
PUT = Cell(MIXES, "put", 64, 100_000)


def turn(store: str, number: int, operations: int, **changes: object) -> Turn:
    made = Turn(
        phase=MIXES,
        store=store,
        workload="put",
        callers=64,
        keys=100_000,
        round=number,
        operations=operations,
        seconds=2.0,
        errors=0,
        p50=1.0,
        p99=2.0,
        p999=3.0,
        server_cpu=1.0,
        client_cpu=0.5,
        written=operations * 2_048,
        others=0.1,
        generator="wire",
    )
    return replace(made, **changes)  # type: ignore[arg-type]


def made_up() -> Run:
    """Three rounds: 3x, 2x and 1.5x etcd's puts; ratios of medians would give 2.5x."""
    run = Run(taken="2026-01-01", mode="quick", machine=machine())
    run.stores = {"kvstore": "1", "etcd": "3"}
    for number, (ours, theirs) in enumerate(((3_000, 1_000), (5_000, 2_500), (6_000, 4_000))):
        run.turns += [turn("kvstore", number, ours), turn("etcd", number, theirs)]
    return run


def machine() -> dict[str, object]:
    return {
        "cores": 2,
        "memory_bytes": 8 << 30,
        "kernel": "6.1",
        "python": "3.11",
        "file_system": "ext4",
        "load_before": 0.2,
    }


def test_ratios_are_taken_round_by_round() -> None:
    run = made_up()
    assert run.ratio(PUT, "etcd", attrgetter("rate")) == 2.0
    assert run.median("kvstore", PUT, attrgetter("rate")) == 2_500
    assert run.ratio(PUT, "redis", attrgetter("rate")) is None
    run.turns = run.turns[:5]  # the last round has no etcd
    assert run.ratio(PUT, "etcd", attrgetter("rate")) == 2.5


@pytest.mark.parametrize(("ours", "word"), [(199, "missed"), (200, "met"), (300, "stretch target met")])
def test_verdicts(ours: int, word: str) -> None:
    run = made_up()
    run.turns = [turn("kvstore", 0, ours), turn("etcd", 0, 100)]
    assert [(one.ratio, one.word) for one in verdicts(run)] == [(ours / 100, word)]


def test_verdicts_of_what_is_to_be_low() -> None:
    run = made_up()
    run.turns = [turn(store, 0, 1_000, callers=256, server_cpu=cpu) for store, cpu in (("kvstore", 1.2), ("etcd", 1.0))]
    run.failover = {"kvstore": [0.1, 0.2, 0.3], "etcd": [1.0]}
    found = {one.about: (round(one.ratio, 3), one.word) for one in verdicts(run)}
    assert found["CPU of all servers per put, 256 callers (at most)"] == (1.2, "missed")
    assert found["failover time (at most)"] == (0.2, "stretch target met")


def test_a_bulk_load_is_held_against_one_lmdb_as_well() -> None:
    """Which has a place where it was measured, and no column among the mixes."""
    run = made_up()
    run.stores["lmdb"] = "0.9"
    run.turns += [
        turn(store, 0, operations, phase=BULK, workload="bulk", callers=0)
        for store, operations in (("kvstore", 300), ("etcd", 100), ("lmdb", 2_000))
    ]
    found = {one.about: (one.ratio, one.word) for one in verdicts(run)}
    assert found["bulk load, keys/s"] == (3.0, "missed")
    assert found["bulk load relative to a single LMDB"] == (0.15, "met")
    text = page.tables(run)
    assert "| bulk load of 100,000 keys, /s | 150 | 50.0 | 1,000 |" in text
    assert "| throughput ratio of kvstore to | etcd | etcd, p50 |" in text


def test_tables_show_what_is_missing_and_what_failed() -> None:
    run = made_up()
    run.turns.append(turn("kvstore", 0, 70_000, phase=BULK, workload="bulk", callers=0))
    run.memory = [MemorySample(store="etcd", when="100,000 keys", anonymous=50 << 20, resident=90 << 20)]
    run.skipped, run.failures = ["zookeeper: it is not installed"], ["etcd, scan with 1 caller: TimeoutError: late"]
    text = page.tables(run)
    assert "| put, 64 callers | 2.00 | 1.00 | 1.00 | 1.00 | 0.50 | 1.00 |" in text
    assert "| bulk load of 100,000 keys, /s | 35,000 | – |" in text
    assert "anonymous (resident), MiB | – | 50 (90) |" in text
    assert "Skipped: zookeeper: it is not installed." in text
    assert "- etcd, scan with 1 caller: TimeoutError: late" in text
    assert "shared" not in text
    run.turns = [replace(one, others=1.2) for one in run.turns]
    assert "**The machine was shared" in page.tables(run)


def test_a_run_survives_its_file(tmp_path: Path) -> None:
    run = made_up()
    run.failover = {"etcd": [1.25]}
    results.write(run, tmp_path / "benchmarks.json")
    assert results.read(tmp_path / "benchmarks.json") == run
    assert len((tmp_path / "benchmarks.json").read_text().splitlines()) > len(run.turns)


def test_a_page_is_renewed_between_its_marks() -> None:
    run = made_up()
    first = page.renewed(f"before\n{page.BEGIN}\nold\n{page.END}\nafter\n", run)
    assert first.startswith("before\n")
    assert first.endswith("\nafter\n")
    assert "old" not in first
    assert "| put, 64 callers | 2,500 | 1,250 | – | – | 2.00 | – | 2.00/2.00 |" in first
    assert page.renewed(first, run) == first
    with pytest.raises(AssertionError):
        page.renewed("no marks", run)


def test_a_plot_is_drawn_where_matplotlib_is(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    run = made_up()
    run.turns += [replace(one, callers=256) for one in run.turns]
    assert plot.draw(run, tmp_path / "plot.png")
    assert (tmp_path / "plot.png").stat().st_size > 10_000
    assert not plot.draw(Run(taken="", mode="", machine={}), tmp_path / "none.png")


def test_the_published_page_is_made_of_the_published_results() -> None:
    """`python -m benchmarks.compare --from benchmarks/published/benchmarks.json --publish` repairs it."""
    text = (DOCS / "benchmarks.md").read_text()
    assert page.renewed(text, results.read(PUBLISHED / "benchmarks.json")) == text

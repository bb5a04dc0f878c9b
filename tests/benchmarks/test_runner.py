"""The runner publishes only what it measured, and the manual shows exactly what was published."""

import argparse
import asyncio
from dataclasses import replace

import pytest

from benchmarks import etcd, h2load, report
from benchmarks.__main__ import main
from benchmarks.load import Sample
from benchmarks.run import ROOT, Run
from benchmarks.subjects import SUBJECTS

PAGES = [(ROOT / page).read_text() for page in report.PAGES]


def test_the_pages_equal_the_stored_results():
    shown = []
    for page in PAGES:
        assert report.render(page, ROOT) == page
        sections = report.sections(page)
        assert sections == [name for name in SUBJECTS if name in sections]
        shown += sections
    assert len(shown) == len(set(shown))
    assert {path.stem for path in (ROOT / report.PUBLISHED).glob("*.json")} <= set(shown)


def test_a_row_has_both_sides_medians_and_the_median_of_the_rounds_ratios():
    ours = [Sample(100.0, 1.0, 4.0, 20.0), Sample(300.0, 2.0, 5.0, 30.0), Sample(800.0, 3.0, 9.0, 70.0)]
    theirs = [Sample(rate, 6.0, 8.0, 50.0) for rate in (200.0, 100.0, 400.0)]
    table = report.Table.of_loads("ours", "theirs")
    table.add_load("Both", ours, theirs)
    table.add_load("Alone", ours)
    assert table.rows == [
        ["Both", "300 / 200", "2.00 (0.50–3.00)", "2.00 / 6.00", "5.00 / 8.00", "30.0 / 50.0"],
        ["Alone", "300 / –", "–", "2.00 / –", "5.00 / –", "30.0 / –"],
    ]


def test_a_subject_without_markers_is_refused_before_it_runs(tmp_path, capsys):
    (tmp_path / "docs").mkdir()
    (tmp_path / report.PAGES[0]).write_text("# Benchmarks\n")
    with pytest.raises(SystemExit):
        main(["backup", "--smoke", "--publish", "--into", str(tmp_path)])
    assert "needs the markers <!-- begin backup -->" in capsys.readouterr().err


def test_the_page_states_the_quota_that_etcd_gets(tmp_path):
    assert "an 8 GiB quota" in " ".join("".join(PAGES).split())
    assert f"--quota-backend-bytes={8 * 2**30}" in etcd.Etcd(tmp_path).command(0)


@pytest.mark.parametrize("error", [RuntimeError("no leader"), asyncio.CancelledError(), SystemExit(1)], ids=repr)
def test_a_failed_subject_publishes_nothing_and_does_not_stop_the_others(error, tmp_path, monkeypatch, capsys):
    async def fails(run):
        raise error

    async def succeeds(run):
        return [report.Table(["Load", "Puts/s"], [["Small", "12,345"]])]

    for name, measure in ("scale", fails), ("backup", succeeds):
        monkeypatch.setitem(SUBJECTS, name, replace(SUBJECTS[name], measure=measure))
    assert main(["scale", "--smoke", "backup", "--publish", "--into", str(tmp_path)]) == 1
    assert "Failed: scale\n" in capsys.readouterr().err
    assert [path.name for path in (tmp_path / report.PUBLISHED).iterdir()] == ["backup.json"]
    page = (tmp_path / report.PAGES[0]).read_text()
    assert "<!-- begin backup -->\n\n| Load | Puts/s |\n|---|---:|\n| Small | 12,345 |\n" in page
    assert report.render(page, tmp_path) == page
    assert report.render(page.replace("12,345", "99,999"), tmp_path) == page


@pytest.mark.parametrize(
    ("arguments", "version", "message"),
    [
        ("native --smoke --publish --into copy", "3.4.23", "needs etcd 3.5"),
        ("native --smoke --publish --into copy", None, "needs etcd 3.5"),
        ("backup --smoke --publish", "3.5.16", "only full runs"),
        ("etcd-api", "3.5.16", "install the package nghttp2-client"),
        ("zookeeper", "3.5.16", "unknown subject"),
        ("regression", "3.5.16", "--against"),
        ("backup --folder missing", "3.5.16", "not a directory"),
    ],
)
def test_refusals(arguments, version, message, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(etcd, "version", lambda: version)
    monkeypatch.setattr(h2load, "installed", lambda: False)
    with pytest.raises(SystemExit):
        main(arguments.split())
    assert message in capsys.readouterr().err.splitlines()[-1]


async def test_sides_alternate(tmp_path):
    clock = iter(range(6))

    async def sample():
        return next(clock)

    run = Run(argparse.Namespace(scale="full"), tmp_path, None)
    assert await run.alternate({"a": sample, "b": sample}) == {"a": [0, 3, 4], "b": [1, 2, 5]}


def test_a_ratio_pairs_the_samples_of_each_round():
    assert report.ratio([10, 40, 90], [10, 80, 30]) == "1.00 (0.50–3.00)"
    assert report.ratio([10], []) == report.MISSING

"""The cost budget: its verdicts, its file and its report, with a stand-in for the meter, and one real count."""

import asyncio
import json
import re
import sys
from pathlib import Path

import psutil
import pytest

from benchmarks.cost import budget, meter
from benchmarks.cost.__main__ import main
from benchmarks.cost.counter import BytecodeCounter
from benchmarks.cost.loads import LOADS, ROWS, Target, WrongResult
from benchmarks.cost.lockstep import MeterError
from benchmarks.run import ROOT

STORED = json.loads(budget.FILE.read_text())
ROW = "lone get"
USUAL = {"raft/a.py:step": 600.0, "kvstore/b.py:send": 399.0, "kvstore/b.py:tiny": 1.0}

on_the_stored_python = pytest.mark.skipif(STORED["python"] != budget.PYTHON, reason=f"counts need {STORED['python']}")


class Command:
    """Runs the command on a file in which every row is USUAL. `counts` replaces the measurement of ROW."""

    def __init__(self, file, capsys):
        self.file, self.capsys = file, capsys
        self.counts, self.asked, self.output = USUAL, None, ""

    async def measure(self, checkout, rows):
        self.asked = checkout, rows
        if isinstance(self.counts, Exception):
            raise self.counts
        return {row: self.counts if row == ROW else USUAL for row in rows}

    def __call__(self, *arguments):
        code = main(["--figures", str(self.file), *arguments])
        self.output = "".join(self.capsys.readouterr())
        return code

    def add(self, bytecodes, function="kvstore/b.py:send"):
        self.counts = self.counts | {function: self.counts.get(function, 0) + bytecodes}

    def edit(self, change):
        document = json.loads(self.file.read_text())
        change(document)
        self.file.write_text(json.dumps(document))

    @property
    def figure(self):
        return budget.read(self.file).rows[ROW]


@pytest.fixture
def cost(tmp_path, capsys, monkeypatch):
    command = Command(tmp_path / "figures.json", capsys)
    monkeypatch.setattr(meter, "measure", command.measure)
    assert command("--update", "--reason", "the start") == 0
    return command


@pytest.mark.parametrize(
    ("added", "code", "verdict"), [(0, 0, "ok"), (20, 0, "ok"), (-20, 0, "ok"), (21, 1, "rose"), (-21, 1, "fell")]
)
def test_a_count_passes_within_two_percent_of_its_figure(cost, added, code, verdict):
    before = cost.file.read_bytes()
    cost.add(added)
    assert cost() == code
    assert re.search(rf"^{ROW} +1,000.0 +{1_000 + added:,}.0 +\S+%  {verdict}$", cost.output, re.M)
    assert cost.file.read_bytes() == before


def test_the_report_names_what_grew_largest_first(cost):
    cost.add(10, "raft/a.py:step")
    cost.add(30, "kvstore/c.py:new")
    cost.add(-8)
    for number in range(5):
        cost.add(1, f"kvstore/c.py:small_{number}")
    assert cost() == 1
    assert [line.split(maxsplit=2) for line in cost.output.splitlines() if line.startswith("  ")] == [
        ["+30.0", "+3.00%", "kvstore/c.py:new"],
        ["+10.0", "+1.00%", "raft/a.py:step"],
        ["+5.0", "+0.50%", "(small functions)"],
    ]


def test_a_rise_is_stored_only_with_a_reason(cost):
    before = cost.file.read_bytes()
    cost.add(50)
    assert cost("--update") == cost("--update", "--reason", " ") == 2
    assert "needs a --reason" in cost.output
    assert cost.file.read_bytes() == before
    assert cost("--update", "--reason", "checksums") == cost() == 0
    assert cost.figure.reasons == ["1000.0 at first: the start", "1000.0 to 1050.0: checksums"]
    changed = set(cost.file.read_text().splitlines()) - set(before.decode().splitlines())
    assert len(changed) == 4  # the figure, the function, the new reason and the comma before it


def test_a_stored_gain_cannot_hide_a_regression(cost):
    cost.counts = {"raft/a.py:step": 600.0}
    assert cost() == 1
    assert re.search(r"-399.0 +-39.90%  kvstore/b.py:send", cost.output)
    assert cost("--update") == cost() == 0
    cost.counts = USUAL
    assert cost() == 1


def test_small_rises_add_up_in_spite_of_updates(cost):
    cost.add(15)
    assert cost("--update") == cost("--update", "--reason", "for another row") == 0
    assert cost.figure.bytecodes == 1_000
    cost.add(15)
    assert cost() == 1


def test_a_row_without_a_figure_fails_and_needs_a_reason(cost):
    cost.edit(lambda document: document["rows"].pop(ROW))
    assert cost() == 1
    assert f"{ROW}: no figure" in cost.output
    assert cost("--update") == 2


def test_a_figure_without_a_row_fails_until_it_is_dropped(cost):
    cost.edit(lambda document: document["rows"].update(gone=document["rows"][ROW]))
    assert cost() == 1
    assert "No load counts gone" in cost.output
    assert cost("--update") == cost() == 0


def test_a_count_of_zero_fails_and_is_never_stored(cost):
    cost.counts = {}
    assert cost() == 1
    assert cost("--update", "--reason", "free") == 2
    assert cost.figure.bytecodes == 1_000


def test_a_failed_measurement_gives_no_verdict(cost):
    cost.counts = MeterError("a get returned the wrong value")
    assert cost() == cost("--update") == 2
    assert "the wrong value" in cost.output


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        (lambda document: document.update(python="cpython 2.7"), "the figures are for cpython 2.7"),
        (lambda document: document.pop("python"), "cannot read"),
        (lambda document: document["rows"][ROW].update(bytecodes=1_100), "not the sum of its functions"),
        (lambda document: document["rows"][ROW].pop("reasons"), "cannot read"),
    ],
)
def test_an_unusable_file_gives_no_verdict(cost, change, problem):
    cost.edit(change)
    cost.asked = None
    assert cost() == cost("--update", "--reason", "any") == 2
    assert problem in cost.output
    assert cost.asked is None


def test_an_update_of_selected_rows_keeps_the_others(cost):
    cost.add(-100)
    assert cost("--only", ROW, "--only", "batched put", "--update") == 0
    assert cost.asked == (ROOT, [ROW, "batched put", "batched put: flush"])
    assert list(budget.read(cost.file).rows) == ROWS
    assert cost.figure.bytecodes == 900


@pytest.mark.parametrize("arguments", [["--only", "no such row"], ["--checkout", "docs"], ["--reason", "alone"]])
def test_bad_arguments_are_refused(cost, arguments):
    with pytest.raises(SystemExit, match="2"):
        cost(*arguments)


def test_the_stored_file_has_every_row_as_an_update_writes_it(tmp_path, monkeypatch):
    monkeypatch.setattr(budget, "PYTHON", STORED["python"])
    figures = budget.read(budget.FILE)
    assert list(figures.rows) == ROWS
    assert all(figure.reasons for figure in figures.rows.values())
    budget.write(tmp_path / "copy", figures)
    assert (tmp_path / "copy").read_bytes() == budget.FILE.read_bytes()


@on_the_stored_python
def test_only_the_bytecodes_of_the_product_count():
    def count(file, turns):
        code = compile(f"for _ in range({turns}): pass", file, "exec")
        counter, earlier = BytecodeCounter(Path("/checkout")), sys.gettrace()
        counter.is_counting = True
        sys.settrace(counter.on_call)
        try:
            exec(code, {})
        finally:
            sys.settrace(earlier)
        return counter.take()

    assert count("/checkout/raft/a.py", 11) - count("/checkout/raft/a.py", 1) == {"raft/a.py:<module>": 10 * 3}
    assert count("/checkout/.venv/lib/aiohttp/a.py", 11) == count("/checkout/kvstore-old/a.py", 11) == {}


class Forgetful:
    async def put(self, key, value):
        await asyncio.sleep(0)

    async def get(self, key):
        await asyncio.sleep(0)


@pytest.mark.parametrize("name", ["lone get", "lone put"])
async def test_a_store_that_does_nothing_fails_the_load(name):
    work = await LOADS[name].prepare(Target(Forgetful(), "", None, iter([b"key"])))
    with pytest.raises(WrongResult):
        await work.call()
        await work.check()


PLANTED = """

def planted(*arguments, original=MultiRaft.on_messages):
    for _ in range(5_000):
        pass
    original(*arguments)


MultiRaft.on_messages = planted
"""


@pytest.mark.slow
@on_the_stored_python
def test_a_regression_in_another_checkout_fails_and_is_named(tmp_path, capsys):
    driver = Path("kvstore/server/multiraft/driver.py")
    (tmp_path / driver.parent).mkdir(parents=True)
    for path in (ROOT / "raft", *(path for folder in driver.parents[:-1] for path in (ROOT / folder).iterdir())):
        if (name := path.relative_to(ROOT)) not in (driver, *driver.parents) and name.name != "__pycache__":
            (tmp_path / name).symlink_to(path)
    (tmp_path / driver).write_text((ROOT / driver).read_text() + PLANTED)
    children = set(psutil.Process().children())
    assert main(["--checkout", str(tmp_path), "--only", "flushed get"]) == 1
    assert re.search(
        r"^flushed get: rose.*\n.*%  kvstore/server/multiraft/driver.py:planted$", capsys.readouterr().out, re.M
    )
    assert set(psutil.Process().children()) <= children

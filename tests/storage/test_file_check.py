"""Damage to real pages is found with plain reads, and the rewritten file hides no loss.

The damage comes from the harness, whose parser is independent of the product's.
LMDB opens no file that fails the check.
"""

import mmap
import os
import random
import shutil
import subprocess
import sys
import threading
from functools import partial
from itertools import product
from pathlib import Path

import lmdb
import pytest

from jepsen.damage.blocks import Kind, Part
from jepsen.damage.inject import Damager, File, Harm
from jepsen.damage.lmdb_pages import map_pages
from kvstore.base.errors import DamagedRecord, StartedTooEarly
from kvstore.storage import file_check, records
from kvstore.storage.directory import DataDirectory
from kvstore.storage.errors import DirectoryLost, FileDamaged
from kvstore.storage.file_check import DAMAGED_FILE, check_file, repair_file
from kvstore.storage.inventory.blocks import STATE_LAYOUT
from kvstore.storage.inventory.reader import Reader
from kvstore.storage.inventory.writer import Writer, open_inventory
from kvstore.storage.lmdb_env import open_environment
from kvstore.storage.lmdb_file import DATA_FILE
from kvstore.storage.lmdb_pages import META_BYTES, BadPage, PageFile, Tree, check_allocation
from kvstore.storage.suspect_marker import SuspectMarker

MAP_BYTES = 1 << 28


def write(env, model, rng, count):
    deletes = rng.choice((0.1, 0.6))
    with Writer.transaction(env, STATE_LAYOUT) as writer:
        for _ in range(count):
            key = b"d%04d" % rng.randrange(1_500) + bytes(rng.choice((0, 0, 0, 301)))
            if rng.random() < deletes:
                writer.delete(key)
                model.pop(key, None)
            else:
                model[key] = records.seal(key, rng.randbytes(rng.choice((0, 41, 41, 41, 100, 100, 1_999, 9_000))))
                writer.put(key, model[key])


def build(directory, rng, *, after_commit=lambda: None):
    """Return the contents after the last two transactions."""
    model, states = {}, []
    with open_environment(directory / "state", map_bytes=MAP_BYTES) as env:
        open_inventory(env, STATE_LAYOUT, shared=False, list_all=False)
        for count in (600, 300, 300, 30, 30, 30):
            after_commit()
            write(env, model, rng, count)
            states.append(dict(model))
    return states[-2:]


@pytest.mark.parametrize("engine", [0, 1], ids=["lmdb-0.9", "lmdb-1.0"])
@pytest.mark.parametrize("seed", range(3))
def test_whatever_lmdb_writes_passes(tmp_path, monkeypatch, engine, seed):
    """A false alarm would restart a healthy node."""
    monkeypatch.setattr(lmdb, "open", partial(lmdb.open, lib_version=engine))
    rng, model, folder = random.Random(seed), {}, tmp_path / "state"
    with open_environment(folder, map_bytes=MAP_BYTES) as env:
        open_inventory(env, STATE_LAYOUT, shared=False, list_all=False)
        readers = []
        for _ in range(20):
            write(env, model, rng, rng.choice((1, 30, 1_500)))
            readers = [*readers, env.begin()] if rng.random() < 0.6 else [txn.abort() for txn in readers][:0]
            assert check_file(folder, shared=False) == []
        with PageFile(folder / DATA_FILE, direct=True) as file:
            pairs = [pair for some in Tree(file, file.checked_meta()).steps(b"d0700") for pair in some]
        assert [pair for pair in pairs if pair[0] < b"e"] == sorted(one for one in model.items() if one[0] >= b"d0700")
        (tmp_path / "copy").mkdir()
        env.copy(str(tmp_path / "copy"), compact=True)
    assert check_file(tmp_path / "copy", shared=False) == []


@pytest.mark.parametrize("kind", [Kind.LEAF, Kind.BRANCH, Kind.OVERFLOW, Kind.FREE_LIST, Kind.META])
@pytest.mark.parametrize("harm", list(Harm))
def test_a_repaired_file_is_sound_and_gives_no_wrong_answer(tmp_path, kind, harm):
    rng, folder, damager = random.Random(f"{kind} {harm}"), tmp_path / "state", Damager(tmp_path)
    states = build(tmp_path, rng, after_commit=damager.remember)
    sound, repaired = (folder / DATA_FILE).read_bytes(), 0
    for _ in range(3):
        with (folder / DATA_FILE).open("r+b") as file:
            file.write(sound)
        if (damage := damager.damage(rng, File.STATE, harm, kind)) is None:
            continue
        work = shutil.copytree(folder, tmp_path / "work" / "state")
        problems = check_file(work, shared=False)
        try:
            rewrite = repair_file(work, shared=False)
        except DirectoryLost:
            assert kind == Kind.LEAF, damage
            assert problems and (work / DATA_FILE).read_bytes() == (folder / DATA_FILE).read_bytes(), damage
        else:
            assert not map_pages((work / DATA_FILE).read_bytes()).faults, damage
            answers = _answers(work, {*states[0], *states[1]})
            assert any(all(state.get(key) == raw for key, raw in answers.items()) for state in states), damage
            lost = len({*states[0], *states[1]}) - len(answers)
            assert problems or not lost, damage
            assert kind not in (Kind.BRANCH, Kind.FREE_LIST) or answers.items() >= states[1].items(), damage
            assert rewrite is None or (work / DAMAGED_FILE).exists() or not lost, damage
            repaired += 1
        shutil.rmtree(work.parent)
    assert repaired, "one damaged page rarely costs the whole file"


def test_a_list_of_free_pages_must_hold_as_many_as_it_counts(tmp_path):
    build(tmp_path, random.Random(1))
    path = tmp_path / "state" / DATA_FILE
    content = bytearray(path.read_bytes())
    page = next(page for page in map_pages(bytes(content)).pages if page.kind is Kind.FREE_LIST)
    start = next(start for start, end in page.parts[Part.VALUE] if end - start > 8)
    content[page.offset + start + 2] ^= 1
    path.write_bytes(content)
    assert "shorter than its count" in str(check_file(path.parent, shared=False))


def _answers(folder, keys):
    answers = {}
    with open_environment(folder, map_bytes=MAP_BYTES) as env, Reader.begin(env, STATE_LAYOUT) as reader:
        for key in keys:
            try:
                raw = reader.get(key)
                if raw is not None:
                    records.check(key, raw)
                answers[key] = raw
            except DamagedRecord as error:
                assert not isinstance(error, FileDamaged)
    return answers


def test_records_behind_a_damaged_index_are_all_saved(tmp_path):
    _, model = build(tmp_path, random.Random(1))
    path = tmp_path / "state" / DATA_FILE
    with PageFile(path) as file:
        leaf = list(Tree(file, file.checked_meta()).pages(overflow=False))[10].start
    with path.open("r+b") as file:
        file.seek(leaf * 4_096)
        file.write(bytes(24))
    rewrite = repair_file(path.parent, shared=False)
    assert (rewrite.file, rewrite.lost_records) == ("state/data.mdb", 0)
    assert _answers(path.parent, model) == model
    assert sorted(one.name for one in path.parent.iterdir()) == [DATA_FILE, "lock.mdb"]


def test_a_copy_that_cannot_be_written_leaves_the_file_as_it_is(tmp_path, monkeypatch):
    build(tmp_path, random.Random(1))
    before = (tmp_path / "state" / DATA_FILE).read_bytes()

    def full(*_):
        raise lmdb.Error("No space left on device")

    monkeypatch.setattr(file_check, "salvage", full)
    with pytest.raises(StartedTooEarly, match="free space"):
        repair_file(tmp_path / "state", shared=False, known="seen on the disk")
    assert (tmp_path / "state" / DATA_FILE).read_bytes() == before
    assert sorted(one.name for one in (tmp_path / "state").iterdir()) == [DATA_FILE, "lock.mdb"]


@pytest.mark.slow
def test_the_page_reader_survives_any_bytes(tmp_path):
    rng = random.Random(1)
    with open_environment(tmp_path / "state", map_bytes=MAP_BYTES) as env:
        open_inventory(env, STATE_LAYOUT, shared=False, list_all=False)
        for _ in range(4):
            write(env, {}, rng, 40)
    path = tmp_path / "state" / DATA_FILE
    sound, refused = path.read_bytes(), 0
    for _ in range(300):
        content = bytearray(sound)
        for _ in range(rng.choice((1, 5, 60))):
            page = rng.randrange(len(sound) // 4_096) * 4_096
            content[page + rng.randrange(rng.choice((30, 160, 4_096)))] = rng.choice((0, 1, 255, rng.randrange(256)))
        path.write_bytes(content[: rng.choice((len(content), len(content), rng.randrange(len(content))))])
        with PageFile(path) as file:
            for meta in file.newest_first():
                tree, bad = Tree(file, meta), []
                keys = [key for some in tree.steps(b"", bad.append) for key, _ in some]
                assert keys == sorted(set(keys))
                list(tree.loose(lambda key: key.startswith(b"d")))
                try:
                    list(check_allocation(file, meta, overflow=True))
                except BadPage:
                    refused += 1
    assert refused > 50


def test_the_marker_is_set_by_damage_a_crash_or_repeated_short_runs(tmp_path):
    def run(action=lambda marker: None):
        marker = SuspectMarker(tmp_path)
        marker.on_start()
        action(marker)
        marker.close()
        marker = SuspectMarker(tmp_path)
        marker.close()
        return marker

    assert not run().is_set
    assert run().is_set
    assert not run(SuspectMarker.clear).is_set
    damaged = run(lambda marker: (marker.on_damage(FileDamaged("page 7:\nbad", file="log/data.mdb")), marker.clear()))
    assert damaged.is_set and damaged.damage == {"log/data.mdb": "page 7: bad"}
    (tmp_path / "SUSPECT").write_bytes(b"\nFatal Python error: Aborted\xff\n")
    assert run().is_set and "Aborted" in run().crash


def test_clearing_the_marker_need_not_wait_for_the_disk(tmp_path, monkeypatch):
    marker, truncate = SuspectMarker(tmp_path), os.ftruncate
    marker.on_start()
    begun, thawed = threading.Event(), threading.Event()
    monkeypatch.setattr(os, "ftruncate", lambda *arguments: (begun.set(), thawed.wait(30), truncate(*arguments)))
    marker.clear_soon()
    assert begun.wait(30)
    assert (tmp_path / "SUSPECT").read_text() == "start\n"
    thawed.set()
    marker.close()
    assert (tmp_path / "SUSPECT").read_text() == "\n"


@pytest.mark.slow
@pytest.mark.parametrize("engine", [0, 1], ids=["lmdb-0.9", "lmdb-1.0"])
def test_every_bit_of_the_meta_pages_is_noticed_or_harmless(tmp_path, engine):
    """In a process of its own, since a bit that the check misses may crash LMDB."""
    script = f"from {__name__} import flip_meta_bits; flip_meta_bits({str(tmp_path)!r}, {engine})"
    root = Path(__file__).parents[2]
    done = subprocess.run([sys.executable, "-c", script], cwd=root, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-10:] + done.stderr


def flip_meta_bits(directory, engine):
    lmdb.open = partial(lmdb.open, lib_version=engine)
    rng, model, folder = random.Random(1), {}, Path(directory) / "state"
    with open_environment(folder, map_bytes=MAP_BYTES) as env:
        open_inventory(env, STATE_LAYOUT, shared=False, list_all=False)
        for _ in range(4):
            write(env, model, rng, 12)
    intact = (folder / DATA_FILE).read_bytes()
    for page, at, bit in product((0, 1), range(META_BYTES), range(8)):
        print(page, at, bit, flush=True)
        damaged = bytearray(intact)
        damaged[page * mmap.PAGESIZE + at] ^= 1 << bit
        (folder / DATA_FILE).write_bytes(damaged)
        if not check_file(folder, shared=False):
            with open_environment(folder, map_bytes=MAP_BYTES) as env:
                expected = dict(model)
                for _ in range(2):
                    write(env, expected, rng, 3)
                with Reader.begin(env, STATE_LAYOUT) as reader:
                    assert dict(reader.pairs(b"d", b"e")) == expected


def test_a_second_crash_after_a_clean_check_rewrites_both_files(tmp_path):
    DataDirectory.open(tmp_path).close()
    for part in ("log", "state"):
        with open_environment(tmp_path / part, map_bytes=MAP_BYTES) as env:
            open_inventory(env, file_check.layout_of(tmp_path / part), shared=True, list_all=True)
    left = ""
    for rewritten in ([], ["log/data.mdb", "state/data.mdb"], []):
        (tmp_path / "SUSPECT").write_text(f"{left}Fatal Python error: Aborted\n")
        directory = DataDirectory.open(tmp_path)
        left = (tmp_path / "SUSPECT").read_text()
        directory.close()
        assert [one.file for one in directory.rewrites] == rewritten

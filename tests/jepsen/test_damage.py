"""The page maps agree with LMDB and the journal, each damage does what it says, and a campaign judges its rounds."""

import random
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path
from unittest.mock import AsyncMock

import lmdb
import msgspec
import pytest

from jepsen.damage.answers import compare
from jepsen.damage.blocks import Kind
from jepsen.damage.campaign import tables
from jepsen.damage.cluster import Program, SupervisedCluster
from jepsen.damage.inject import SECTOR_BYTES, Damage, Damager, File, Harm, remaining_faults
from jepsen.damage.journal_blocks import map_blocks, stored_position
from jepsen.damage.lmdb_pages import map_pages
from jepsen.damage.outcomes import Outcome, RoundFailed
from jepsen.damage.rounds import Result, RoundPlan, shard_divided_by
from jepsen.damage.scrub_watch import ScrubWatch
from kvstore.storage import records
from kvstore.storage.errors import DirectoryLost
from kvstore.storage.keys import NODE, LogKind, log_key
from kvstore.storage.log.journal import Journal, recover
from kvstore.storage.log.journal_files import FolderFiles
from kvstore.storage.log.writes import GroupWrite, WriteHead

STAMP = bytes(32)
LMDB_KINDS = (Kind.LEAF, Kind.BRANCH, Kind.OVERFLOW, Kind.FREE_LIST, Kind.META)


def write(folder: Path, rng: random.Random, commits: int = 3) -> tuple[dict[bytes, bytes], dict[str, int]]:
    """Return all records, and LMDB's statistics."""
    with lmdb.open(str(folder), map_size=1 << 26, sync=False) as env:
        for _ in range(commits):
            with env.begin(write=True) as txn:
                for number in rng.sample(range(300), 100):
                    key = b"d%03d" % number + b"-" * 300
                    txn.put(key, records.seal(key, rng.randbytes(rng.choice((10, 10, 10, 100, 9_000)))))
        with env.begin() as txn:
            return dict(txn.cursor()), env.stat() | env.info()


def test_the_map_agrees_with_lmdb(tmp_path):
    stored, stat = write(tmp_path / "state", random.Random(1))
    found = map_pages((tmp_path / "state" / "data.mdb").read_bytes())
    kinds = Counter(page.kind for page in found.pages)
    assert stat["depth"] >= 3
    assert (found.records, found.faults) == (stored, [])
    assert [kinds[kind] for kind in LMDB_KINDS[:3]] == [stat[f"{kind}_pages"] for kind in LMDB_KINDS[:3]]
    assert sorted([*found.free, *(page.number for page in found.pages)]) == list(range(stat["last_pgno"] + 1))
    assert [key for page in found.pages if page.kind is Kind.LEAF for key in page.keys] == list(stored)
    assert list(remaining_faults(tmp_path, {})) == []


@pytest.mark.parametrize("harm", Harm)
@pytest.mark.parametrize("kind", LMDB_KINDS)
def test_a_damage_changes_one_live_page_as_it_says(tmp_path, kind, harm):
    path, damager = tmp_path / "state" / "data.mdb", Damager(tmp_path)
    write(path.parent, random.Random(1), commits=8)
    damager.remember()
    earlier = path.read_bytes()
    write(path.parent, random.Random(2))
    before = path.read_bytes()
    pages = map_pages(before).pages
    damages = []
    for _ in range(2):
        path.write_bytes(before)
        damages.append(damager.damage(random.Random(3), File.STATE, harm, kind))
    damage, after = damages[0], path.read_bytes()
    assert damages[1] == damage
    (page,) = [page for page in pages if page.number == damage.number]
    old, new = page.content(before), page.content(after)
    assert (page.kind, damage.kind, damage.path) == (kind, kind, "state/data.mdb")
    assert after == before[: page.offset] + new + before[page.offset + page.size :]
    assert page.is_changed_by(old, new)
    sectors = [slice(at, at + SECTOR_BYTES) for at in range(0, page.size, SECTOR_BYTES)]
    assert {
        Harm.FLIPPED_BIT: (int.from_bytes(old) ^ int.from_bytes(new)).bit_count() == 1,
        Harm.ZEROED_SECTOR: [new[one] for one in sectors if new[one] != old[one]] == [bytes(SECTOR_BYTES)],
        Harm.ZEROED_PAGE: not any(new),
        Harm.MISDIRECTED_WRITE: new in [other.content(before) for other in pages],
        Harm.LOST_WRITE: new == page.content(earlier),
    }[harm]


def test_damaged_files_can_be_mapped_and_changed_records_are_noticed(tmp_path):
    path = tmp_path / "state" / "data.mdb"
    stored, _ = write(path.parent, random.Random(1), commits=1)
    before, noticed = path.read_bytes(), 0
    for seed in range(150):
        rng = random.Random(seed)
        path.write_bytes(before)
        Damager(tmp_path).damage(rng, File.STATE, rng.choice(list(Harm)), rng.choice(LMDB_KINDS[:3]))
        if map_pages(path.read_bytes()).records != stored:
            assert list(remaining_faults(tmp_path, {})), seed
            noticed += 1
    assert noticed > 50
    assert map_pages(b"").faults


def test_a_corrupt_log_entry_counts_until_it_is_compacted(tmp_path):
    with lmdb.open(str(tmp_path / "log")) as env, env.begin(write=True) as txn:
        txn.put(log_key(2, LogKind.ENTRY, 7), b"no checksum")
    assert [len(list(remaining_faults(tmp_path, {2: first}))) for first in (7, 8)] == [1, 0]


def test_nothing_is_damaged_without_a_block_that_would_change(tmp_path):
    damager, rng = Damager(tmp_path), random.Random(1)
    assert [damager.damage(rng, file, Harm.FLIPPED_BIT) for file in File] == [None] * 3
    write(tmp_path / "state", rng)
    damager.remember()
    assert damager.damage(rng, File.STATE, Harm.LOST_WRITE) is None


def test_only_the_journal_blocks_that_a_start_needs_are_live(tmp_path):
    folder, position = tmp_path / "log", log_key(NODE, LogKind.JOURNAL)
    with lmdb.open(str(folder)) as env, env.begin(write=True) as txn:
        txn.put(position, records.encode_struct(position, (5, 1)))
    files = FolderFiles(folder)
    journal = Journal(files, stamp=STAMP, epoch=5)
    for index, size in enumerate((10, 5_000, 10), 1):
        record = records.seal(log_key(2, LogKind.ENTRY, index), b"x" * size)
        head = WriteHead(2, first=index, sizes=(len(record),))
        journal.append([GroupWrite(head, (record,))])
    segment = (folder / "journal-0").read_bytes()
    assert stored_position(map_pages((folder / "data.mdb").read_bytes()).records) == (5, 1)
    assert [(block.number, block.kind) for block in map_blocks(segment, (5, 1))] == [
        (0, Kind.SEGMENT_HEADER),
        *((number, Kind.RECORD) for number in (2, 3, 4)),
        (5, Kind.MARK),
    ]
    for other in ((5, 3), (6, 0), None):
        assert [block.kind for block in map_blocks(segment, other)] == [Kind.SEGMENT_HEADER]
    intact = recover(files, stamp=STAMP, epoch=5, stored=1)
    assert [record.number for record in intact] == [2, 3]
    for seed in range(10):
        (folder / "journal-0").write_bytes(segment)
        Damager(tmp_path).damage(random.Random(seed), File.JOURNAL, Harm.FLIPPED_BIT, Kind.RECORD)
        with suppress(DirectoryLost):
            assert recover(files, stamp=STAMP, epoch=5, stored=1) != intact
    files.close()


@pytest.mark.parametrize("found", [{}, {b"a": 2}, {b"a": 1, b"b": 1}])
def test_a_missing_changed_or_extra_key_is_a_wrong_answer(found):
    compare("gets", {b"a": 1, b"b": None}, {b"a": 1})
    with pytest.raises(RoundFailed, match="gets: 1 differ") as raised:
        compare("gets", found, {b"a": 1})
    assert raised.value.outcome is Outcome.WRONG_ANSWER


def test_the_tables_count_outcomes_by_file_page_and_damage():
    damage = Damage(File.LOG, "log/data.mdb", Kind.LEAF, 7, Harm.LOST_WRITE, "", ())
    outcomes = (Outcome.REBUILT, Outcome.REBUILT, Outcome.SHORT_COPY)
    results = [Result(1, RoundPlan.draw(random.Random(1)), outcome, damage) for outcome in outcomes]
    head, _, *rest = [[cell.strip() for cell in line.split("|")[1:-1]] for line in tables(results) if line]
    counts = {"rounds": "3", "replica rebuilt": "2", "short copy": "1"}
    for name in ("log", "log leaf", "lost write"):
        assert [name, *(counts.get(column, "0") for column in head[1:])] in rest
    assert head[-1] == "short copy"


@pytest.mark.parametrize(
    ("running", "statuses"),
    [(True, [("a", 7), ("a", 8), ("a", 9)]), (True, [("a", 7), ("b", 0), ("b", 1)]), (False, [("b", 0), ("b", 1)])],
)
def test_only_a_scrub_that_began_after_the_damage_counts(running, statuses):
    watch = ScrubWatch(running=running)
    for boot, passes in statuses:
        assert not watch.scrubbed
        watch.see({"boot_id": boot, "disk": {"scrub": {"passes": passes}}})
    assert watch.scrubbed


def test_a_round_never_splits_where_an_earlier_one_has():
    rows = [{"id": 3, "start": ""}, {"id": 4, "start": "key/5"}, {"id": 5, "start": "key/50"}]
    assert shard_divided_by("key/4", rows) == (3, "key/4")
    assert shard_divided_by("key/5", rows[:2]) == (4, "key/50")
    assert shard_divided_by("key/5", rows) == (5, "key/500")
    with pytest.raises(RoundFailed, match="the shard of key/4 is not listed"):
        shard_divided_by("key/4", rows[1:])


async def test_a_round_fails_if_the_shards_cannot_be_listed(tmp_path):
    cluster = SupervisedCluster(tmp_path, Program(tmp_path, 0), victim="n1", patience_seconds=0)
    cluster.administer = AsyncMock(return_value=(503, "no leader"))
    with pytest.raises(RoundFailed, match="lists no shards: 503 no leader"):
        await cluster.shards()


@pytest.mark.slow
def test_a_short_campaign_repairs_every_damage(tmp_path):
    options = ["--count=4", "--jobs=1", "--seed=1", f"--out={tmp_path}"]
    done = subprocess.run(
        [sys.executable, "-m", "jepsen", "damage", *options], capture_output=True, text=True, check=False, timeout=900
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert (
        msgspec.json.decode(done.stdout.splitlines()[-1]).items() >= {"valid": True, "rounds": 4, "failed": []}.items()
    )
    rounds = msgspec.json.decode((tmp_path / "damage.json").read_bytes())["rounds"]
    assert [one["number"] for one in rounds if one["damage"]] == [1, 2, 3, 4]
    assert any(one["findings"] for one in rounds)

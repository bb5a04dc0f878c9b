"""An interrupted backup resumes from its complete pieces, and an unrelated folder is left untouched."""

import errno
import os
from pathlib import Path

import pytest

from jepsen.memory.bucket import MemoryStore
from kvstore.backups.backup.destination import RESUME_MS_MAX, Destination, DestinationRefused
from kvstore.backups.backup.directory import BackupDirectory, _directly
from kvstore.backups.backup.verify import verify
from kvstore.storage.protocol import Record
from tests.backups.backup.pieces import (
    NOW_MS,
    add_piece,
    header,
    seal,
    take_backup,
    take_over,
    write_backup,
    write_piece,
)

DATA = {b"a": Record(b"1", 1, 1, 1)}


def test_it_continues_from_what_is_whole(tmp_path: Path) -> None:
    for number, (low, high) in enumerate([(b"", b"c"), (b"c", b"f"), (b"b", b"d"), (b"f", b"")], 1):
        write_piece(tmp_path / f"piece-{number:06}.kvb", header(low, high), DATA if not low else {})
    (tmp_path / "piece-000002.kvb").write_bytes(b"cut")
    (tmp_path / "piece-000007.kvb.part").write_bytes(b"half of one")
    (tmp_path / ".uploads").mkdir()
    (tmp_path / ".uploads" / "0123").write_bytes(b"half of another")
    (tmp_path / "manifest.json.part").write_bytes(b"{")
    with BackupDirectory(tmp_path) as folder:
        kept, dropped = take_over(folder)
        kept = [piece.file for piece in kept]
        assert kept == ["piece-000001.kvb", "piece-000004.kvb"]
        assert [one.split()[1] for one in dropped] == ["piece-000002.kvb", "piece-000003.kvb"]
        assert folder.new_piece() == "piece-000005.kvb"
    assert sorted(path.name for path in tmp_path.iterdir()) == kept


def test_old_pieces_and_those_of_another_cluster(tmp_path: Path) -> None:
    write_piece(tmp_path / "piece-000001.kvb", header(), DATA)
    with BackupDirectory(tmp_path) as folder, pytest.raises(DestinationRefused, match="another cluster"):
        take_over(folder, cluster="other")
    with BackupDirectory(tmp_path) as folder:
        assert take_over(folder, now_ms=NOW_MS + RESUME_MS_MAX)[0][0].file == "piece-000001.kvb"
        assert take_over(folder, now_ms=NOW_MS + RESUME_MS_MAX + 1)[0] == []
    assert list(tmp_path.iterdir()) == []


def test_a_refused_directory_is_left_unchanged(tmp_path: Path) -> None:
    whole, foreign = tmp_path / "whole", tmp_path / "foreign"
    whole.mkdir()
    foreign.mkdir()
    write_backup(whole, DATA, ())
    (foreign / "thesis.tex").write_text("years of work")
    (foreign / "piece-000001.kvb.part").write_text("")
    for folder, why in ((whole, "already holds a complete backup"), (foreign, "thesis.tex")):
        before = sorted(folder.iterdir())
        with pytest.raises(DestinationRefused, match=why), BackupDirectory(folder):
            pass
        assert sorted(folder.iterdir()) == before
    with (
        pytest.raises(DestinationRefused, match=r"Not a directory|File exists"),
        BackupDirectory(foreign / "thesis.tex"),
    ):
        pass


def test_one_program_at_a_time(tmp_path: Path) -> None:
    path = tmp_path / "new" / "folder"
    with BackupDirectory(path), pytest.raises(DestinationRefused, match="is being written"), BackupDirectory(path):
        pass
    with BackupDirectory(path):
        pass


def test_the_root_of_a_new_volume_counts_as_empty(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir(0)
    with BackupDirectory(tmp_path) as directory:
        assert directory.store.list() == []


def test_a_directory_needs_no_hard_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def link(*_):
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, "link", link)
    take_backup(tmp_path)
    assert sorted(os.listdir(tmp_path)) == ["manifest.json", "piece-000001.kvb", "piece-000002.kvb"]


@pytest.mark.parametrize("winner", [0, 1])
def test_of_two_runs_without_a_lock_the_first_to_finish_has_a_valid_backup(winner: int) -> None:
    store = MemoryStore()
    first, second = (Destination("bucket", store, None, _directly).__enter__() for _ in range(2))
    pieces = [[add_piece(first, header(b"", b"m"), DATA)]]
    assert take_over(second, now_ms=NOW_MS + RESUME_MS_MAX + 1)[0] == []  # it would delete them from a directory
    pieces[0].append(add_piece(first, header(b"m", b""), {}))
    pieces.append([add_piece(second, header(), {b"a": Record(b"2", 2, 1, 2)})])
    seal((first, second)[winner], pieces[winner])
    with pytest.raises(DestinationRefused, match="finished first"):
        seal((first, second)[1 - winner], pieces[1 - winner])
    found, problems = verify(store)
    assert (list(found.pieces), problems) == (pieces[winner], [])
    assert store.list() == ["manifest.json", *(piece.file for piece in pieces[winner])]

"""Goal: a backup that was stopped goes on from what is whole, and a folder of something else is left alone.

Method: folders as a kill may leave them, and as people may name them by mistake.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from kvstore.backup.directory import RESUME_MS_MAX, BackupDirectory, DirectoryRefused
from kvstore.backup.piece import PieceInfo, PieceWriter
from kvstore.storage.protocol import Record
from tests.backup.pieces import CLUSTER, NOW_MS, frames_of, header, stream_of, write_backup, write_piece

DATA = {b"a": Record(b"1", 1, 1, 1)}


def take_over(folder: BackupDirectory, *, cluster: str = CLUSTER, now_ms: int = NOW_MS) -> tuple[list[str], list[str]]:
    """(files that were kept, what was said of the others)."""
    pieces: list[PieceInfo] = []
    dropped: list[str] = []
    kept = folder.take_over(cluster=cluster, now_ms=now_ms, on_piece=pieces.append, on_dropped=dropped.append)
    assert kept == pieces
    return [piece.file for piece in kept], dropped


def test_it_goes_on_from_what_is_whole(tmp_path: Path) -> None:
    for number, (low, high) in enumerate([(b"", b"c"), (b"c", b"f"), (b"b", b"d"), (b"f", b"")], 1):
        write_piece(tmp_path / f"piece-{number:06}.kvb", header(low, high), DATA if not low else {})
    (tmp_path / "piece-000002.kvb").write_bytes(b"cut")
    (tmp_path / "piece-000007.kvb.part").write_bytes(b"half of one")
    (tmp_path / "manifest.json.part").write_bytes(b"{")
    with BackupDirectory(tmp_path) as folder:
        kept, dropped = take_over(folder)
        assert kept == ["piece-000001.kvb", "piece-000004.kvb"]
        assert [one.split()[1] for one in dropped] == ["piece-000002.kvb", "piece-000003.kvb"]
        assert folder.new_piece().name == "piece-000005.kvb"
    assert sorted(path.name for path in tmp_path.iterdir()) == kept


def test_old_pieces_and_those_of_another_cluster(tmp_path: Path) -> None:
    write_piece(tmp_path / "piece-000001.kvb", header(), DATA)
    with BackupDirectory(tmp_path) as folder, pytest.raises(DirectoryRefused, match="another cluster"):
        take_over(folder, cluster="other")
    with BackupDirectory(tmp_path) as folder:
        assert take_over(folder, now_ms=NOW_MS + RESUME_MS_MAX)[0] == ["piece-000001.kvb"]
        assert take_over(folder, now_ms=NOW_MS + RESUME_MS_MAX + 1)[0] == []
    assert list(tmp_path.iterdir()) == []


def test_what_is_refused_is_left_alone(tmp_path: Path) -> None:
    whole, foreign = tmp_path / "whole", tmp_path / "foreign"
    whole.mkdir()
    foreign.mkdir()
    write_backup(whole, DATA, ())
    (foreign / "thesis.tex").write_text("years of work")
    (foreign / "piece-000001.kvb.part").write_text("")
    for folder, why in ((whole, "already holds a complete backup"), (foreign, "thesis.tex")):
        before = sorted(folder.iterdir())
        with pytest.raises(DirectoryRefused, match=why), BackupDirectory(folder):
            pass
        assert sorted(folder.iterdir()) == before
    with pytest.raises(DirectoryRefused, match=r"Not a directory|File exists"), BackupDirectory(foreign / "thesis.tex"):
        pass


def test_one_program_at_a_time(tmp_path: Path) -> None:
    path = tmp_path / "new" / "folder"
    with BackupDirectory(path), pytest.raises(DirectoryRefused, match="is being written"), BackupDirectory(path):
        pass
    with BackupDirectory(path):
        pass


def test_a_piece_has_its_name_only_when_it_is_whole(tmp_path: Path) -> None:
    path = tmp_path / "piece-000001.kvb"
    frames = frames_of(stream_of(header(), DATA))
    with PieceWriter(path, compress=False) as piece:
        for frame in frames:
            assert [one.name for one in tmp_path.iterdir()] == ["piece-000001.kvb.part"]
            piece.add(frame)
        piece.finish()
    assert [one.name for one in tmp_path.iterdir()] == ["piece-000001.kvb"]
    path.unlink()
    with pytest.raises(ZeroDivisionError), PieceWriter(path, compress=False) as piece:
        piece.add(frames[0])
        raise ZeroDivisionError
    assert list(tmp_path.iterdir()) == []

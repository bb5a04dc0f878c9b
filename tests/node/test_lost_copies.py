"""Which files are set aside, and which copies may be deleted."""

from pathlib import Path

import pytest

from kvstore.base.clock import SystemClock
from kvstore.base.errors import StartRefused
from kvstore.node.member_file import MemberFile
from kvstore.storage import lost_copies
from kvstore.storage.directory import DataDirectory
from kvstore.storage.lost_copies import KEEP_SECONDS, begin_move, expendable, finish_move

CLUSTER = "ab" * 16
NOW = 1_800_000_000


def set_aside(path: Path, cluster: str, now: int) -> Path:
    DataDirectory.open(path, map_bytes=1 << 20).close()
    begin_move(path, "why")
    return finish_move(path, cluster, now)


def test_only_the_nodes_own_files_move(tmp_path: Path) -> None:
    DataDirectory.open(tmp_path, map_bytes=1 << 20).close()
    for name in ("MEMBER", "secret", "HEALTH", "SUSPECT", "policy", "reserve"):
        (tmp_path / name).write_text(name)
    copy = set_aside(tmp_path, CLUSTER, NOW)
    assert {path.name for path in tmp_path.iterdir()} == {"LOCK", "MEMBER", "secret", copy.name}
    assert {"FORMAT", "HEALTH", "SUSPECT", "policy", "log", "state"} <= {path.name for path in copy.iterdir()}
    assert (copy / "REASON").read_text() == "why\n"
    DataDirectory.open(tmp_path, map_bytes=1 << 20).close()


def test_newest_copy_stays_while_it_is_recent_and_there_is_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "lost-20250101T000000-abab").mkdir()  # by release 0.4
    set_aside(tmp_path, "cd" * 16, NOW - 2)
    older, newest = set_aside(tmp_path, CLUSTER, NOW - 1), set_aside(tmp_path, CLUSTER, NOW)
    monkeypatch.setattr(lost_copies, "disk_space", lambda _: (50, 100))
    assert expendable(tmp_path, CLUSTER, NOW + KEEP_SECONDS - 1) == [older]
    assert expendable(tmp_path, CLUSTER, NOW + KEEP_SECONDS) == [older, newest]
    monkeypatch.setattr(lost_copies, "disk_space", lambda _: (20, 100))
    assert expendable(tmp_path, CLUSTER, NOW) == [older, newest]


def test_move_without_a_stored_intent_is_not_completed(tmp_path: Path) -> None:
    DataDirectory.open(tmp_path, map_bytes=1 << 20).close()
    begin_move(tmp_path, "why")
    MemberFile(tmp_path, SystemClock()).finish_set_aside()
    assert (tmp_path / "FORMAT").exists()


def test_directory_in_use_is_not_set_aside(tmp_path: Path) -> None:
    directory = DataDirectory.open(tmp_path, map_bytes=1 << 20)
    with pytest.raises(StartRefused, match="in use"), MemberFile(tmp_path, SystemClock()).locked():
        pass
    directory.close()

"""A .tar backup is complete or absent, whenever its process is killed. A malformed tar only fails to verify.

A child process exits at its first, second and each later file system change, until it completes. Other tars are
truncated, altered or built by hand. test_verify covers damage inside pieces, also for tars.
"""

import io
import random
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from kvstore.backups.backup.destination import DestinationRefused
from kvstore.backups.backup.files import MANIFEST, open_backup
from kvstore.backups.backup.store import StoreError
from kvstore.backups.backup.tar_file import place_for
from kvstore.backups.backup.verify import verify
from tests.backups.backup.pieces import (
    SOME_DATA,
    add_piece,
    header,
    seal,
    take_backup,
    tar_of,
    write_backup,
)

ROOT = Path(__file__).parents[3]
KILLED_MORE_AND_MORE_LATE = """
import itertools, os, sys
from pathlib import Path
from tests.backups.backup.pieces import take_backup

def die_at(last):
    changes = itertools.count()

    def count(event, arguments):
        opened = event == "open" and isinstance(arguments[2], int) and arguments[2] & (os.O_CREAT | os.O_WRONLY)
        if (opened or event in ("os.mkdir", "os.rename", "os.remove", "os.rmdir")) and next(changes) == last:
            os._exit(9)

    sys.addaudithook(count)

for last in itertools.count():
    child = os.fork()
    if not child:
        die_at(last)
        take_backup(Path(sys.argv[1], str(last), "monday.tar"))
        os._exit(0)
    _, status = os.waitpid(child, 0)
    if os.waitstatus_to_exitcode(status) != 9:
        sys.exit(os.waitstatus_to_exitcode(status))
"""


def problems(path: Path) -> list[str]:
    return verify(open_backup(path))[1]


def test_killed_at_any_change_it_is_whole_or_continues(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", KILLED_MORE_AND_MORE_LATE, tmp_path], cwd=ROOT, check=True)
    *killed, ended = sorted(tmp_path.iterdir(), key=lambda folder: int(folder.name))
    assert [one.name for one in ended.iterdir()] == ["monday.tar"]
    kept = set()
    for folder in killed:
        path = folder / "monday.tar"
        if path.exists():
            assert problems(path) == []
            with pytest.raises(DestinationRefused, match=r"already exists.*monday.tar.part, left by"):
                take_backup(path)
            continue
        assert problems(path) == [f"{MANIFEST} is missing: there is no backup here, or it was never finished"]
        kept.add(take_backup(path))
        assert problems(path) == []
        assert [one.name for one in folder.iterdir()] == ["monday.tar"]
    assert kept == {0, 1, 2}, "it was killed before, between and after the pieces"
    assert sum((folder / "monday.tar").exists() for folder in killed) > 1, "and while it tidied up"


def test_a_name_is_never_taken_from_another_file(tmp_path: Path) -> None:
    path = tmp_path / "monday.tar"
    with pytest.raises(DestinationRefused, match="already exists"), place_for(path) as folder:
        path.write_text("somebody was quicker")
        seal(folder, [add_piece(folder, header(), SOME_DATA)])
    assert path.read_text() == "somebody was quicker"
    assert [one.name for one in (tmp_path / "monday.tar.part").iterdir()] == ["piece-000001.kvb"]


def test_tar_unpacks_a_backup_file_into_a_backup_directory(tmp_path: Path) -> None:
    path, folder = tmp_path / "monday.tar", tmp_path / "monday"
    take_backup(path)
    with tarfile.open(path) as tar:
        assert tar.getnames() == ["piece-000001.kvb", "piece-000002.kvb", MANIFEST]
    folder.mkdir()
    subprocess.run(["tar", "-xf", path, "-C", folder], check=True)
    assert problems(folder) == []


def test_a_tar_that_is_cut_off_or_altered(tmp_path: Path) -> None:
    path = tmp_path / "monday.tar"
    take_backup(path)
    whole = path.read_bytes()
    with tarfile.open(path) as tar:
        members = tar.getmembers()
    end = members[-1].offset_data + -(-members[-1].size // 512) * 512 + 1_024
    rng = random.Random(3)
    for size in [0, 1, 511, 512, 513, end - 1, end - 512, *rng.sample(range(end), 200)]:
        path.write_bytes(whole[:size])
        (problem,) = problems(path)
        assert "is truncated" in problem or "truncated header" in problem
    for member in members:
        for place in [member.offset + rng.randrange(148), member.offset + rng.randrange(156, 512)]:
            path.write_bytes(whole[:place] + bytes([whole[place] ^ 1]) + whole[place + 1 :])
            (problem,) = problems(path)
            assert f"corrupt at byte {member.offset:,}" in problem


def _member(name: str, kind: bytes = tarfile.REGTYPE, link: str = "") -> tarfile.TarInfo:
    member = tarfile.TarInfo(name)
    member.type, member.linkname = kind, link
    return member


@pytest.mark.parametrize(
    ("member", "why"),
    [
        (_member("/etc/passwd"), "'/etc/passwd', which is not part"),
        (_member("../piece-000003.kvb"), "which is not part"),
        (_member("piece-000003.kvb", tarfile.SYMTYPE, "/etc/passwd"), "which is not part"),
        (_member("piece-000003.kvb", tarfile.LNKTYPE, "piece-000001.kvb"), "which is not part"),
        (_member("piece-000003.kvb", tarfile.DIRTYPE), "which is not part"),
        (_member("piece-000003.kvb", tarfile.GNUTYPE_SPARSE), "which is not part"),
        (_member("piece-000003.kvb", tarfile.CHRTYPE), "which is not part"),
        (_member("long" * 50), "which is not part"),
        (_member("letters.txt"), "'letters.txt', which is not part"),
        (_member("piece-000001.kvb"), "piece-000001.kvb twice"),
    ],
)
def test_a_tar_with_something_else_in_it(tmp_path: Path, member: tarfile.TarInfo, why: str) -> None:
    folder, path = tmp_path / "monday", tmp_path / "monday.tar"
    folder.mkdir()
    write_backup(folder, SOME_DATA, ())
    tar_of(folder, path)
    assert problems(path) == []
    with tarfile.open(path, "a", format=tarfile.GNU_FORMAT) as tar:
        tar.addfile(member, io.BytesIO())
    (problem,) = problems(path)
    assert why in problem


def test_sizes_that_lie(tmp_path: Path) -> None:
    """Covers a negative size, which could make the reader loop forever, and a size past the end of the file."""
    path = tmp_path / "monday.tar"
    for size in (-512, 1 << 60):
        member = _member("piece-000001.kvb")
        member.size = size
        path.write_bytes(member.tobuf(tarfile.GNU_FORMAT) + bytes(1_024))
        assert problems(path) == [f"{path} is truncated in piece-000001.kvb"]


def test_a_file_that_is_not_a_tar_is_reported(tmp_path: Path) -> None:
    path = tmp_path / "monday.tar"
    path.write_text("Dear Ada, " * 100)
    (problem,) = problems(path)
    assert problem.startswith(f"{path} is not a tar file, or is corrupt at byte 0")


def test_a_tar_that_cannot_be_opened_is_not_called_damaged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_, **__):
        raise PermissionError(13, "Permission denied")

    (tmp_path / "b.tar").touch()
    monkeypatch.setattr(Path, "open", refuse)
    with pytest.raises(StoreError, match=r"b\.tar: Permission denied"):
        verify(open_backup(tmp_path / "b.tar"))


def test_a_backup_that_tar_packed_from_within_its_folder(tmp_path: Path) -> None:
    (folder := tmp_path / "monday").mkdir()
    write_backup(folder, SOME_DATA, ())
    subprocess.run(["tar", "--format=ustar", "-cf", tmp_path / "b.tar", "-C", folder, "."], check=True)
    assert problems(tmp_path / "b.tar") == []

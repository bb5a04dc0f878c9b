"""The output and exit codes of the backup commands, on hand-built folders without a cluster."""

import gzip
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner, Result

from kvstore.cli.main import kvctl
from kvstore.storage.protocol import Record
from tests.backups.backup.pieces import write_backup

DATA = {b"k%d" % number: Record(b"v", number, number, 1) for number in range(1, 8)}


def run(*arguments: str) -> Result:
    runner = CliRunner(env={"KVCTL_ENDPOINTS": "127.0.0.1:1"})
    result = runner.invoke(kvctl, arguments, prog_name="kvctl")
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result


def test_verify(tmp_path: Path) -> None:
    write_backup(tmp_path, DATA, (b"k4",))
    result = run("backup", "verify", str(tmp_path))
    assert (result.exit_code, result.stdout) == (0, f"{tmp_path} is valid: 7 keys in 2 pieces\n")
    for arguments in (
        ("-o", "json", "backup", "verify", str(tmp_path)),
        ("backup", "verify", str(tmp_path), "-o", "json"),
    ):
        answer = msgspec.json.decode(run(*arguments).stdout)
        assert (answer["sound"], answer["problems"], answer["pieces"], answer["records"]) == (True, [], 2, 7)


def test_verify_names_what_is_wrong(tmp_path: Path) -> None:
    write_backup(tmp_path, DATA, (b"k4",))
    (tmp_path / "piece-000002.kvb").write_bytes(b"H")
    result = run("backup", "verify", str(tmp_path))
    assert result.exit_code == 1
    assert result.stdout.splitlines() == ["piece-000002.kvb: it ends inside a frame"]
    assert "DAMAGED" in result.stderr
    assert "(1 problem): piece-000002.kvb" in result.stderr
    answer = msgspec.json.decode(run("backup", "verify", str(tmp_path), "-o", "json").stdout)
    assert (answer["sound"], answer["problems"]) == (False, ["piece-000002.kvb: it ends inside a frame"])
    for path in (tmp_path / "nothing", tmp_path / "piece-000001.kvb"):
        assert run("backup", "verify", str(path)).exit_code == 1


def test_a_restore_of_what_is_damaged_asks_no_node(tmp_path: Path) -> None:
    write_backup(tmp_path, DATA, ())
    (tmp_path / "piece-000001.kvb").unlink()
    result = run("restore", str(tmp_path))
    assert result.exit_code == 1
    assert "piece-000001.kvb is missing" in result.stderr


def test_a_restore_of_an_etcd_snapshot_points_to_import(tmp_path: Path) -> None:
    golden = Path(__file__).parents[2] / "server/api/etcd/data/etcd-3.4.db.gz"
    (tmp_path / "monday").write_bytes(gzip.decompress(golden.read_bytes()))
    result = run("restore", str(tmp_path / "monday"))
    assert (result.exit_code, f"kvctl import {tmp_path / 'monday'}" in result.stderr) == (1, True)
    (tmp_path / "snapshot.db").write_bytes(bytes(10_000))
    assert "DAMAGED" in run("restore", str(tmp_path / "snapshot.db")).stderr


@pytest.mark.parametrize("arguments", [("PATH",), ("take", "PATH"), ("--rate", "5", "PATH"), ("PATH", "--no-compress")])
def test_ways_to_take_one(tmp_path: Path, arguments: tuple[str, ...]) -> None:
    """The arguments are accepted. kvctl reports the unreachable cluster and leaves the directory empty for a retry."""
    path = tmp_path / "new"
    result = run("backup", *[str(path) if one == "PATH" else one for one in arguments])
    assert (result.exit_code, result.stdout) == (1, "")
    assert "UNREACHABLE" in result.stderr
    assert list(path.iterdir()) == []


def test_an_unusable_destination_is_refused(tmp_path: Path) -> None:
    (tmp_path / "letters.txt").write_text("dear")
    assert "letters.txt" in run("backup", str(tmp_path)).stderr
    assert run("backup", str(tmp_path / "letters.txt" / "x")).exit_code == 1
    assert run("backup").exit_code == 2
    assert run("backup", "--rate", "0", str(tmp_path)).exit_code == 2
    assert (tmp_path / "letters.txt").read_text() == "dear"


@pytest.mark.parametrize("url", ["gs://bucket/monday", "https://host/monday.tar", "s3:/bucket/monday"])
@pytest.mark.parametrize("command", ["backup", "backup verify", "restore"])
def test_a_url_is_never_a_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, url: str) -> None:
    monkeypatch.chdir(tmp_path)
    result = run(*command.split(), url)
    assert (result.exit_code, "neither a directory nor s3://" in result.stderr) == (1, True)
    assert list(tmp_path.iterdir()) == []


def test_help_names_all_ways() -> None:
    text = run("backup", "--help").stdout
    for word in ("backup verify", "kvctl restore", "take"):
        assert word in text
    assert "--rate" in run("backup", "take", "--help").stdout

"""Export destinations, and failures of standard streams and arguments."""

import bz2
import gzip
import lzma
import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.conftest import Kvctl

LINE = b'{"key":"a","value":"1","export_start":true,"export_count":1}\n'


def test_export_compresses_by_suffix(ctl: Kvctl, tmp_path: Path) -> None:
    ctl("put", "a", "1")
    for name, module in (("a.gz", gzip), ("a.bz2", bz2), ("a.XZ", lzma)):
        ctl("export", str(tmp_path / name))
        assert module.decompress((tmp_path / name).read_bytes()) == LINE


def test_export_keeps_links_modes_and_unrelated_files(ctl: Kvctl, tmp_path: Path) -> None:
    ctl("put", "a", "1")
    file, link, other = tmp_path / "file", tmp_path / "link", tmp_path / "file.part"
    link.symlink_to("file")
    other.write_text("mine")
    ctl("export", str(link))
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    file.write_text("old")
    file.chmod(0o640)
    ctl("export", str(link))
    assert link.is_symlink()
    assert (file.read_bytes(), stat.S_IMODE(file.stat().st_mode), other.read_text()) == (LINE, 0o640, "mine")
    assert "Is a directory" in ctl.error("export", str(tmp_path), exit_code=1)


def test_export_writes_into_a_fifo(ctl: Kvctl, tmp_path: Path) -> None:
    ctl("put", "a", "1")
    os.mkfifo(fifo := tmp_path / "fifo")
    with open(os.open(fifo, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        ctl("export", str(fifo))
        assert reader.read() == LINE
    assert fifo.is_fifo()


@pytest.mark.parametrize(
    ("command", "code"),
    [("export - >/dev/full", 1), ("--help >/dev/full", 1), ("put a 2 >/dev/full", 5), ("put a - <&-", 1)],
)
def test_unusable_standard_streams(ctl: Kvctl, command: str, code: int) -> None:
    ctl("put", "a", "1")
    program = [sys.executable, "-c", "from kvstore.cli.main import kvctl; kvctl()", "--endpoints", ctl.endpoints]
    result = subprocess.run(["sh", "-c", f'exec "$@" {command}', "sh", *program], capture_output=True, text=True)
    assert (result.returncode, result.stderr.count("\n")) == (code, 1), result.stderr
    assert result.stderr.startswith("kvctl: IO_ERROR: ")


def test_bad_arguments(ctl: Kvctl, tmp_path: Path) -> None:
    assert "use http://" in Kvctl(ctl.endpoints.replace("http:", "https:")).error("get", "a", exit_code=1)
    assert "not valid text" in ctl.error("keyspaces", "create", "\udcff", exit_code=2)
    assert "positive integer" in ctl.error("shards", "scatter", "9" * 30, exit_code=1)
    assert "not base64" in ctl("get", "@base64:é", exit_code=2).stderr
    assert "not a number" in ctl("get", "a", "--timeout", "nan", exit_code=2).stderr
    assert "text encoding" in ctl("import", "-", "--encoding", "hex", exit_code=2).stderr
    assert "BAD_INPUT" in ctl.error("import", f"{tmp_path}/\udcff", "-o", "json", exit_code=1)
    assert "\x1b" not in ctl.error("import", f"{tmp_path}/\x1bc", exit_code=1)

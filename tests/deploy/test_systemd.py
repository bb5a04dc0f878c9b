"""The systemd unit: systemd takes it, it guards what it says to guard, and what it runs exists.

Method: the file is read; where there is a systemd-analyze, that judges a copy whose command is one of this machine.
"""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from kvstore.cli.server.settings import SETTINGS

ROOT = Path(__file__).parents[2]
UNIT = ROOT / "deploy" / "systemd" / "kvstore.service"
PROGRAM = "/opt/kvstore/bin/kvstore"
EXPOSURE_MAX = 2.5  # of 10; systemd calls less than 3 "OK" or better
needs_systemd = pytest.mark.skipif(
    shutil.which("systemd-analyze") is None, reason="systemd-analyze is not here (Debian: apt-get install systemd)"
)


def analyze(*arguments: str) -> str:
    ended = subprocess.run(["systemd-analyze", *arguments], capture_output=True, text=True, timeout=60, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout + ended.stderr


def test_its_command_and_what_it_says_of_exit_codes_fit_the_program() -> None:
    text = UNIT.read_text()
    (command,) = re.findall(r"^ExecStart=(.*)$", text, re.MULTILINE)
    flags = set(re.findall(r"--([\w-]+)", command))
    assert flags <= {setting.name for setting in SETTINGS} | {"config"}, flags
    assert command.startswith(f"{PROGRAM} serve ")
    assert "RestartPreventExitStatus=2" in text  # of cli/server/serve: refused to start
    assert "LoadCredential=secret:" in text
    assert "${CREDENTIALS_DIRECTORY}/secret" in command


@needs_systemd
def test_systemd_takes_it_without_a_complaint(tmp_path: Path) -> None:
    copy = tmp_path / "kvstore.service"
    copy.write_text(UNIT.read_text().replace(PROGRAM, "/bin/true"))
    assert analyze("verify", "--man=no", str(copy)) == ""


@needs_systemd
def test_it_is_hardened() -> None:
    said = analyze("security", "--offline=yes", "--no-pager", str(UNIT))
    found = re.search(r"Overall exposure level for kvstore.service: ([\d.]+)", said)
    assert found is not None, said
    assert float(found[1]) <= EXPOSURE_MAX, said

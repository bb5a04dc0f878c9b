"""The systemd units are valid and hardened, and their commands exist."""

import re
import shutil
import subprocess
from pathlib import Path
from string import Template

import pytest

from kvstore.cli.deploy.install import PURGED
from kvstore.cli.main import kvctl
from kvstore.cli.server.settings import SETTINGS, resolve
from kvstore.remote import failure
from kvstore.server.config.security import PROTECTIONS, required_by
from kvstore.testing.secure import secure_flags

ROOT = Path(__file__).parents[2]
UNIT = ROOT / "deploy" / "systemd" / "kvstore.service"
FOLLOWER_UNIT = UNIT.with_name("kvstore-archive.service")
PROGRAM = "/opt/kvstore/bin/kvstore"
EXPOSURE_MAX = 2.5  # of 10; systemd calls less than 3 "OK" or better
needs_systemd = pytest.mark.skipif(
    shutil.which("systemd-analyze") is None, reason="systemd-analyze is not here (Debian: apt-get install systemd)"
)


each_unit = pytest.mark.parametrize("unit", [UNIT, FOLLOWER_UNIT], ids=lambda unit: unit.stem)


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
    assert not re.search("^LoadCredential", text, re.MULTILINE), "a reload would read a stale copy"


def test_its_command_with_the_manuals_settings_requires_every_protection(tmp_path):
    secure_flags(etc := tmp_path / "etc", ["10.0.0.1"])
    by_hand = (ROOT / "docs/operations.md").read_text().partition("## Set up a cluster by hand")[2]
    (sample,) = re.findall(r"```toml\n(.*?)```", by_hand, re.DOTALL)
    (etc / "node.toml").write_text(sample.replace("/etc/kvstore", str(etc)))
    (command,) = re.findall(r"^ExecStart=.*$", UNIT.read_text().replace("/etc/kvstore", str(etc)), re.MULTILINE)
    flags = dict(re.findall(r"--([\w-]+) (\S+)", command))
    config = resolve(config_file=Path(flags.pop("config")), flags=flags, variables={}).config
    assert (set(required_by(config)), config.insecure) == (set(PROTECTIONS), False)


def test_it_remembers_the_first_start_in_a_writable_folder_that_a_purge_deletes() -> None:
    text = UNIT.read_text()
    (file,) = re.findall(r"^Environment=KVSTORE_FIRST_START_FILE=(.*)$", text, re.MULTILINE)
    folder = Path(file).parent
    assert re.search(rf"^ExecStartPre=.* -o kvstore .* {folder}\nReadWritePaths=-{folder}$", text, re.MULTILINE)
    assert folder in PURGED


def test_the_followers_command_takes_the_example_settings(tmp_path: Path) -> None:
    text = FOLLOWER_UNIT.read_text().replace("/etc/kvstore/archive", str(tmp_path))
    (tmp_path / "key").write_text("ab" * 32)
    settings = dict(re.findall(r"^#   (\w+)=(.*)$", text, re.MULTILINE))
    (command,) = re.findall(r"^ExecStart=(.*)$", text, re.MULTILINE)
    program, group, name, *arguments = Template(command).substitute(settings).split()
    assert Path(program).name == "kvctl"
    root = kvctl.make_context("kvctl", [group])
    follow = kvctl.get_command(root, group).get_command(root, name)
    assert follow.make_context(name, arguments, parent=root).params["url"] == settings["ARCHIVE_URL"]
    assert {one for one in settings if one.startswith("KVCTL_")} <= {option.envvar for option in kvctl.params}
    assert f"Restart=always\nRestartPreventExitStatus={failure.CONFLICT}\n" in text
    assert int(re.search(r"^TimeoutStopSec=(\d+)$", text, re.MULTILINE)[1]) >= 30


@needs_systemd
@each_unit
def test_systemd_takes_it_without_a_complaint(unit: Path, tmp_path: Path) -> None:
    copy = tmp_path / unit.name
    copy.write_text(re.sub(r"/opt/kvstore/bin/\w+", "/bin/true", unit.read_text()))
    assert analyze("verify", "--man=no", str(copy)) == ""


@needs_systemd
@each_unit
def test_it_is_hardened(unit: Path) -> None:
    said = analyze("security", "--offline=yes", "--no-pager", str(unit))
    found = re.search(rf"Overall exposure level for {unit.name}: ([\d.]+)", said)
    assert found is not None, said
    assert float(found[1]) <= EXPOSURE_MAX, said

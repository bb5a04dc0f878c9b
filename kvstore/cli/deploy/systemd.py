"""Controls a systemd service through `systemctl`."""

import os
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

import click

from kvstore.base.text import visible

UNITS = Path("/etc/systemd/system")
COMMAND_SECONDS = 150.0  # a stop takes up to 35 s, and a start waits for the network and for mounts
LOG_LINES = 12


class InstallFailed(click.ClickException):
    """`kvstore install` or `uninstall` cannot go on. Click prints the message, and exits with 1."""

    def __init__(self, message: str, *lines: str) -> None:
        super().__init__("\n  ".join(map(visible, (message, *lines))))


class Exited(InstallFailed):
    """A service has ended instead of starting to work."""


def run(*command: str, **variables: str) -> str:
    try:
        ended = subprocess.run(
            command,
            env=os.environ | variables,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=COMMAND_SECONDS,
        )
    except subprocess.TimeoutExpired:
        raise InstallFailed(f"`{' '.join(command)}` did not end within {COMMAND_SECONDS:g} s") from None
    if ended.returncode:
        raise InstallFailed(f"`{' '.join(command)}` failed", *ended.stderr.splitlines())
    return ended.stdout


def require_systemd_and_root() -> None:
    if not Path("/run/systemd/system").is_dir():
        raise InstallFailed("this machine does not run systemd; start `kvstore serve` with its own service manager")
    if os.geteuid() != 0:
        raise InstallFailed("run this command as root")


def mount_points() -> list[Path]:
    return [Path(os.fsdecode(line.split()[4])) for line in Path("/proc/self/mountinfo").read_bytes().splitlines()]


@dataclass(frozen=True, slots=True)
class State:
    pid: int  # 0 unless it runs
    will_restart: bool
    exit_status: int
    started: float  # Unix time


class Service:
    def __init__(self, unit: str) -> None:
        self.unit = unit
        self.user = unit.removesuffix(".service")
        self.file = UNITS / unit

    def state(self) -> State:
        shown = run(
            "systemctl", "show", self.unit, "-p", "MainPID,SubState,ExecMainStatus,ExecMainStartTimestampMonotonic"
        )
        values = dict(line.split("=", 1) for line in shown.splitlines())
        return State(
            pid=int(values["MainPID"]),
            will_restart=values["SubState"] not in ("dead", "failed", "running"),
            exit_status=int(values["ExecMainStatus"]),
            started=time.time() - time.monotonic() + int(values["ExecMainStartTimestampMonotonic"]) / 1e6,
        )

    def create_user(self) -> None:
        """Also if a unit with DynamicUser= runs under that name: its user disappears when it stops."""
        run("systemd-sysusers", "--inline", f'u {self.user} - "{self.user} service"', SYSTEMD_NSS_DYNAMIC_BYPASS="1")

    def enable(self) -> None:
        run("systemctl", "daemon-reload")
        run("systemctl", "enable", self.unit)

    def restart(self) -> None:
        """Also starts it. Returns once the program runs, which may still refuse to work."""
        self.enable()
        began = time.time()
        try:
            run("systemctl", "restart", self.unit)
        except InstallFailed:
            raise Exited(f"systemd cannot start {self.unit}:", *self.log(began)) from None

    def reload(self) -> None:
        run("systemctl", "reload", self.unit)

    def remove(self) -> bool:
        """Whether it was installed."""
        if not self.file.exists():
            return False
        run("systemctl", "disable", "--now", self.unit)
        subprocess.run(["systemctl", "reset-failed", self.unit], capture_output=True, timeout=COMMAND_SECONDS)
        self.file.unlink()
        run("systemctl", "daemon-reload")
        return True

    def log(self, since: float) -> list[str]:
        """Its last lines. With --since, journalctl's --lines gives the first ones."""
        run("journalctl", "--sync")
        options = (f"--since=@{since:.6f}", "--output=cat", "--no-pager", "--quiet")
        return run("journalctl", f"--unit={self.unit}", *options).splitlines()[-LOG_LINES:]

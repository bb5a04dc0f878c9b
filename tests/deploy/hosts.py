"""Machines with a real systemd, from the script `systemd-hosts`, and a reader that runs the manual's commands on them.

The machine hN is at 10.77.0.N, on a network without a route outside. h5 is the workstation.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from kvstore.testing.polling import eventually
from tests.manual.pages import PAGES
from tests.package.sources import ROOT, copy_sources

WORKSTATION = 5
ADDRESSES = {
    "10.0.0.": "10.77.0.",
    "10.0.2.1": "10.77.0.4",
    "10.0.1.1": "10.77.0.6",
    "10.0.1.2": "10.77.0.7",
    "10.0.1.3": "10.77.0.8",
}
COMMAND_SECONDS = 240
SCRIPT = Path(__file__).with_name("systemd-hosts")


def hosts_missing():
    if os.environ.get("KVSTORE_SYSTEMD_TEST") != "1":
        return "set KVSTORE_SYSTEMD_TEST=1 to boot containers with systemd, which needs root"
    return ""


def blocks(page, heading):
    """The shell blocks of one section, with the machines' addresses in place of the manual's."""
    text = PAGES[page].partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    found = re.findall(r"^```sh\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    assert found, heading
    for printed, real in ADDRESSES.items():
        found = [block.replace(printed, real) for block in found]
    return [block.replace("\\\n", "") for block in found]


class Hosts:
    def __init__(self, folder, count=WORKSTATION):
        self._folder, self._count = folder, count
        # The machines write gigabytes, which would stall the fsyncs of other tests.
        in_memory = shutil.disk_usage("/dev/shm").free > 8 << 30
        self._disks = Path(f"/dev/shm/kvstore-hosts-{os.getpid()}") if in_memory else folder / "hosts"
        self._environment = os.environ | {"TEST_HOSTS_DIR": str(self._disks)}

    def __enter__(self):
        self._control("up", str(self._count))
        return self

    def __exit__(self, *_):
        self._control("down")

    def _control(self, *arguments):
        subprocess.run([SCRIPT, *arguments], env=self._environment, check=True, timeout=600)

    def start(self, machine, script, **options):
        """The workstation's shell has read the bundle's client.env."""
        script = f"if [ -e cluster/client.env ]; then . cluster/client.env; fi\n{script}"
        command = [SCRIPT, "run", f"h{machine}", "sh", "-ec", script]
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        return subprocess.Popen(command, env=self._environment, **pipes | options)

    def finish(self, process, exit_code=0):
        """Both output streams. With `exit_code` None, a failure gives None."""
        with process:
            try:
                output, _ = process.communicate(timeout=COMMAND_SECONDS)
            finally:
                process.kill()
        print(f"$ {process.args[2]}: {process.args[-1].partition(chr(10))[2]}\n{output}")
        if exit_code is None:
            return None if process.returncode else output or "ok"
        assert process.returncode == exit_code, output
        return output

    def run(self, machine, script, exit_code=0):
        return self.finish(self.start(machine, script), exit_code)

    def wait(self, machine, script, seconds=120):
        return eventually(lambda: self.run(machine, f"sleep 0.3; {script}", None), seconds=seconds, what=script)

    def put(self, machine, path, folder):
        self._control("copy", f"h{machine}", str(Path(path).resolve()), folder)

    def copy(self, path, machine, folder=".", origin=WORKSTATION):
        """As `scp -r` does."""
        parent, name = os.path.split(path)
        with self.start(origin, f"tar -cC {parent or '.'} {name}", text=False, stderr=None) as sender:
            self.finish(self.start(machine, f"tar -xC {folder}", stdin=sender.stdout))
        assert sender.returncode == 0

    def follow(self, block):
        """Run a block on the workstation, playing `scp` and `ssh`. Returns each command's output."""
        outputs = []
        for command in re.split(r"(?<!&&)\n| && (?=ssh |\()", block.strip()):
            if found := re.fullmatch(r"scp -r (\S+) root@10\.77\.0\.(\d):", command):
                self.copy(*found.groups())
            elif found := re.fullmatch(r"scp -r root@10\.77\.0\.(\d):(\S+) (\S+)", command):
                self.run(WORKSTATION, f"mkdir {found[3]}")
                self.copy(f"{found[2]}/.", WORKSTATION, found[3], origin=found[1])
            elif found := re.fullmatch(r"ssh root@10\.77\.0\.(\d) (.*)", command):
                outputs.append(self.run(*found.groups()))
            else:
                outputs.append(self.run(WORKSTATION, command))
        return outputs

    def install_package(self):
        """Run the documented workstation commands, with downloaded wheels in place of PyPI. The hosts get copies."""
        source, wheels = self._folder / "source", self._folder / "wheels"
        copy_sources(source)
        download = [
            "download",
            "--quiet",
            "--dest",
            wheels,
            "setuptools",
            "-r",
            ROOT / "deploy/docker/requirements.lock",
        ]
        subprocess.run(
            [sys.executable, "-m", "pip", *download, "--only-binary", ":all:"], check=True, timeout=COMMAND_SECONDS
        )
        for folder in (source, wheels):
            self.put(WORKSTATION, folder, "/root")
        (block,) = blocks("installing.md", "The package")
        self.run(WORKSTATION, f"export PIP_NO_INDEX=1 PIP_FIND_LINKS=/root/wheels; cd source\n{block}")
        for machine in {*range(1, self._count + 1)} - {WORKSTATION}:
            self.copy("/opt/kvstore", machine, "/opt")
            self.run(machine, block[block.index("ln -sf") :])

    def reboot(self, *machines):
        """Reboot and wait by watching the consoles: a command run in a machine would block its shutdown."""

        def boots(machine):
            return (self._disks / f"h{machine}" / "log").read_bytes().count(b"Welcome to")

        before = {machine: boots(machine) for machine in machines}
        for machine in machines:
            self.run(machine, "systemd-run sh -c 'sleep 2; systemctl reboot'")
        eventually(lambda: all(boots(machine) > before[machine] for machine in machines), seconds=120)
        for machine in machines:
            self.wait(machine, "systemctl is-active multi-user.target")

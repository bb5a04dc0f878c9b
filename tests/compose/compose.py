"""Runs the project's docker-compose.yml under a test-specific project name and address.

Invariant: no other Compose project, port or secret on the machine is affected.
"""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.deploy.fetch import get_json

ROOT = Path(__file__).parent.parent.parent
PARTS = (
    "Makefile", "Dockerfile", ".dockerignore", "docker-compose.yml",
    "pyproject.toml", "README.md", "LICENSE", "raft", "kvstore", "deploy",
)  # fmt: skip
SECURE = {"COMPOSE_FILE": "docker-compose.yml:deploy/compose.secure.yml"}
LEFT_OUT = shutil.ignore_patterns("secrets", "__pycache__")
COMMAND_SECONDS_MAX = 120
BUILD_SECONDS_MAX = 400


def engine_missing() -> str:
    """Return the reason why containers should not or cannot be run, or "" if they can."""
    if os.environ.get("KVSTORE_COMPOSE_TEST") != "1":
        return "containers are run by `make compose-test`"
    if shutil.which("docker") is None:
        return "docker is not installed"
    if not _works("docker", "version"):
        return "no Docker engine answers `docker version`"
    return "" if _compose_command() else "neither `docker compose` nor `docker-compose` is installed"


def _works(*command: str) -> bool:
    try:
        return subprocess.run(command, capture_output=True, timeout=20, check=False).returncode == 0
    except OSError:
        return False


def _compose_command() -> list[str]:
    if _works("docker", "compose", "version"):
        return ["docker", "compose"]
    return ["docker-compose"] if _works("docker-compose", "version") else []


def run(
    *command: str,
    seconds: float = COMMAND_SECONDS_MAX,
    folder: Path = ROOT,
    environment: dict[str, str] | None = None,
    given: str | None = None,
) -> str:
    """Run a command and return its stdout. On failure, the assertion message includes its output."""
    ended = subprocess.run(
        command,
        input=given,
        capture_output=True,
        text=True,
        timeout=seconds,
        check=False,
        cwd=folder,
        env=environment,
    )
    assert ended.returncode == 0, f"{' '.join(command)} ended with {ended.returncode}:\n{ended.stdout}\n{ended.stderr}"
    return ended.stdout


def own_address(network: int) -> str:
    """Return a loopback address derived from the process id. Linux routes all of 127.0.0.0/8 to loopback."""
    pid = os.getpid()
    return f"127.{network}.{pid // 250 % 250}.{pid % 250 + 1}"


def copy_project(folder: Path, address: str, source: Path = ROOT) -> None:
    """Copy what a clone needs into `folder`. Its Compose files publish on `address`, in place of 127.0.0.1."""
    for part in PARTS:
        if (source / part).is_dir():
            shutil.copytree(source / part, folder / part, symlinks=True, ignore=LEFT_OUT)
        else:
            shutil.copy(source / part, folder / part)
    for file in (folder / "docker-compose.yml", *folder.glob("deploy/compose.*.yml")):
        file.write_text(file.read_text().replace("127.0.0.1", address))


@dataclass
class Compose:
    """A Compose project in a `folder` from `copy_project`, with its ports published on `address`."""

    project: str
    address: str
    environment: dict[str, str]
    folder: Path
    command: list[str] = field(default_factory=_compose_command)

    def __call__(self, *arguments: str, seconds: float = COMMAND_SECONDS_MAX) -> str:
        environment = os.environ | self.environment
        command = (*self.command, "-p", self.project, *arguments)
        return run(*command, seconds=seconds, folder=self.folder, environment=environment)

    def make_credentials(self, hosts: str) -> Path:
        """Return the directory that the nodes mount."""
        kvctl = Path(sys.executable).with_name("kvctl")
        run("make", "credentials", f"KVCTL={kvctl}", f"HOSTS={hosts}", folder=self.folder)
        return self.folder / "deploy" / "secrets" / "node"

    def url(self, node: str) -> str:
        return f"http://{self.address}:{7000 + int(node[1:])}"

    def container(self, node: str) -> str:
        """Return the node's container id, even if it is stopped.

        Looks it up by label, because Compose 1.29 and v2 name containers differently.
        """
        labels = f"com.docker.compose.project={self.project}", f"com.docker.compose.service={node}"
        filters = [part for label in labels for part in ("--filter", f"label={label}")]
        (found,) = run("docker", "ps", "-aq", "--no-trunc", *filters).split()
        return found

    def inspect(self, node: str, template: str) -> str:
        return run("docker", "inspect", "-f", template, self.container(node)).strip()

    def wait_healthy(self, nodes: Sequence[str], *, seconds: float = 120) -> None:
        """Wait until the containers' health checks pass."""
        give_up = time.monotonic() + seconds
        containers = {node: self.container(node) for node in nodes}
        while True:
            found = run("docker", "inspect", "-f", "{{.State.Health.Status}}", *containers.values()).split()
            if all(one == "healthy" for one in found):
                return
            assert time.monotonic() < give_up, dict(zip(containers, found, strict=True))
            time.sleep(0.2)

    def wait_ready(self, node: str, *, seconds: float = 60) -> None:
        """Wait until GET /readyz succeeds. This is faster than waiting for the container's periodic health check."""
        give_up = time.monotonic() + seconds
        while True:
            try:
                self.get(node, "/readyz")
                return
            except OSError as error:  # HTTPError included
                assert time.monotonic() < give_up, error
            time.sleep(0.1)

    def do(self, action: str, *nodes: str) -> None:
        """Run `docker kill`, `pause`, `unpause`, `start` or `stop` directly, which avoids Compose's startup time."""
        run("docker", action, *map(self.container, nodes))

    def exec(self, node: str, *command: str) -> str:
        return run("docker", "exec", self.container(node), *command)

    def get(self, node: str, path: str, *, seconds: float = 10) -> Any:
        """GET a path from the node and return the decoded JSON. Raises HTTPError."""
        return get_json(f"{self.url(node)}{path}", seconds)

    def leader(self, node: str, shard: int = 2, *, seconds: float = 30) -> str:
        """Return the shard's leader according to `node`, waiting for an election if necessary."""
        give_up = time.monotonic() + seconds
        while True:
            for one in self.get(node, "/v1/routes")["shards"]:
                if one["id"] == shard and isinstance(one["leader"], str):
                    return one["leader"]
            assert time.monotonic() < give_up, f"{node} knows no leader of shard {shard}"
            time.sleep(0.1)

    def members(self, node: str) -> list[dict[str, Any]]:
        found: list[dict[str, Any]] = self.get(node, "/v1/members")
        return found

    # -- networks --------------------------------------------------------------------------------------------------

    @property
    def network(self) -> str:
        return f"{self.project}_default"

    def addresses(self, nodes: Sequence[str]) -> dict[str, str]:
        """IP address of each running node in the project's network."""
        found = {}
        for node in nodes:
            if ip := self.inspect(node, self._ip_template):
                found[node] = ip
        return found

    @property
    def _ip_template(self) -> str:
        return f'{{{{with index .NetworkSettings.Networks "{self.network}"}}}}{{{{.IPAddress}}}}{{{{end}}}}'

    @contextmanager
    def packets_dropped(self, node: str, others: Sequence[str]) -> Iterator[None]:
        """Drop packets between `node` and `others`, but not those of clients. Needs root, nsenter and iptables."""
        process = self.inspect(node, "{{.State.Pid}}")
        enter = ("nsenter", "-t", process, "-n", "iptables", "-w")
        addresses = self.addresses(others).values()
        rules = [(chain, way, ip) for ip in addresses for chain, way in (("INPUT", "-s"), ("OUTPUT", "-d"))]
        try:
            for chain, way, ip in rules:
                run(*enter, "-A", chain, way, ip, "-j", "DROP")
            yield
        finally:
            run(*enter, "-F")

    @contextmanager
    def unplugged(self, node: str) -> Iterator[None]:
        """Disconnect the node from the network, so that its name no longer resolves. It may return with another IP."""
        container = self.container(node)
        run("docker", "network", "disconnect", self.network, container)
        try:
            yield
        finally:
            run("docker", "network", "connect", "--alias", node, self.network, container)


def can_drop_packets() -> bool:
    return os.geteuid() == 0 and all(map(shutil.which, ("nsenter", "iptables")))

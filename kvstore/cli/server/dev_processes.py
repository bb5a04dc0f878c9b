"""The processes of `kvstore dev`: one `kvstore serve` per node, each in a process group of its own.

Invariant: when the parent ends, in whatever way, its nodes end too: it stops them itself, and if it dies first,
           see system/child_process.
Invariant: a temporary data folder is removed at the end; one left by a parent that was killed is removed by the next.
Invariant: no folder is removed under a running node. One that the user restarted in a temporary folder is stopped.
"""

import asyncio
import contextlib
import fcntl
import os
import shutil
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from kvstore.base.errors import StartRefused
from kvstore.base.loopback import is_loopback
from kvstore.cli.server.dev_security import UNSECURED, DevSecurity
from kvstore.server.config.node import EtcdAddress
from kvstore.system.child_process import signal_child, start_child
from kvstore.system.private_files import FILE_MODE, make_private_directory

HOST = "127.0.0.1"
STOP_SECONDS = 10.0  # a graceful stop hands leadership over and flushes; after that the node is killed
TEMPORARY_PREFIX = "kvstore-dev-"
STALE_SECONDS = 60.0  # younger folders may belong to a parent that has not locked its folder yet


@dataclass(slots=True)
class NodeProcess:
    """One node. `exit_code` is None while it runs, negative for a signal."""

    name: str
    port: int
    data: Path
    log: Path
    command: tuple[str, ...]
    process: asyncio.subprocess.Process | None = None
    exit_code: int | None = None
    security: DevSecurity = UNSECURED
    etcd: Sequence[EtcdAddress] = ()

    @property
    def address(self) -> str:
        return f"{HOST}:{self.port}"

    @property
    def url(self) -> str:
        return f"{self.security.scheme}://{self.address}"

    @property
    def pid(self) -> int:
        return self.process.pid if self.process else 0

    @property
    def running(self) -> bool:
        return self.process is not None and self.exit_code is None

    def signal(self, number: signal.Signals) -> None:
        if self.process is not None:
            signal_child(self.process, number)

    def last_log_line(self) -> str:
        """The last line of the log."""
        try:
            with self.log.open("rb") as file:
                file.seek(max(0, self.log.stat().st_size - 8_192))
                lines = file.read().decode("utf-8", "replace").splitlines()
        except OSError:
            return ""
        return next((line.strip() for line in reversed(lines) if line.strip()), "")


def plan_nodes(
    *,
    nodes: int,
    port: int,
    data: Path,
    log_level: str,
    security: DevSecurity = UNSECURED,
    etcd: Sequence[EtcdAddress] = (),
) -> list[NodeProcess]:
    """Assign names, consecutive ports and command lines to the nodes."""
    names = [f"n{number}" for number in range(1, nodes + 1)]
    founders = ",".join(f"{name}={HOST}:{port + place}" for place, name in enumerate(names))
    planned = []
    listeners = _plan_etcd(etcd, range(port, port + nodes))
    for place, name in enumerate(names):
        listen = f"{HOST}:{port + place}"
        command = (
            sys.executable,
            "-m",
            "kvstore.cli",
            "serve",
            "--name",
            name,
            "--data",
            str(data / name),
            "--listen",
            listen,
            "--initial-cluster",
            founders,
            "--log-level",
            log_level,
            "--reserve-bytes",
            "0",  # a development cluster does not need 256 MiB of reserve per node
            "--dashboard-writes",  # grants nothing: nodes listen on loopback only, and the API accepts writes anyway
            *security.flags(),
            *(f"--etcd-listen={one}" for one in listeners[place]),
        )
        planned.append(
            NodeProcess(
                name, port + place, data / name, data / f"{name}.log", command, security=security, etcd=listeners[place]
            )
        )
    return planned


def _plan_etcd(first: Sequence[EtcdAddress], node_ports: range) -> list[list[EtcdAddress]]:
    """Each node's etcd listeners. Ports count up from the first node's, skipping those already assigned."""
    taken = set(node_ports)
    for one in first:
        if not is_loopback(one.host):
            raise StartRefused(f"--etcd-listen {one.address}: a development cluster listens on loopback only")
        if one.port in taken or not one.port:
            raise StartRefused(f"--etcd-listen {one.address}: each listener needs its own port, above 0")
        taken.add(one.port)

    def following(one: EtcdAddress) -> EtcdAddress:
        for port in range(one.port, 65_536):
            if port not in taken:
                taken.add(port)
                return one._replace(port=port)
        raise StartRefused(f"--etcd-listen {one.address} leaves no ports for the other nodes")

    return [list(first), *([following(one) for one in first] for _ in node_ports[1:])]


def refuse_busy_ports(nodes: list[NodeProcess]) -> None:
    """Raise StartRefused if any of the ports is in use."""
    for node in nodes:
        with socket.socket() as probe, socket.socket(type=socket.SOCK_DGRAM) as datagrams:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((HOST, node.port))
                datagrams.bind((HOST, node.port))
            except OSError as error:
                raise StartRefused(
                    f"port {node.port} is not free ({error.strerror}): is a cluster running already? "
                    "Choose other ports with --port"
                ) from None
        for one in node.etcd:
            family = socket.AF_INET6 if ":" in one.host else socket.AF_INET
            with socket.socket(family) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                try:
                    probe.bind((one.host, one.port))
                except OSError as error:
                    text = f"port {one.port} is not free ({error.strerror}): choose another --etcd-listen"
                    raise StartRefused(text) from None


class Nodes:
    """Starts the planned nodes, watches them, stops them."""

    def __init__(self, planned: list[NodeProcess], *, on_exit: Callable[[NodeProcess], None]) -> None:
        self.all = planned
        self._on_exit = on_exit
        self._watchers: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        for node in self.all:
            make_private_directory(node.log.parent)
            node.log.touch(FILE_MODE)
            with node.log.open("ab") as log:
                node.process = await start_child(node.command, stdout=log, stderr=log)
            self._watchers.append(asyncio.create_task(self._watch(node, node.process)))

    async def _watch(self, node: NodeProcess, process: asyncio.subprocess.Process) -> None:
        node.exit_code = await process.wait()
        self._on_exit(node)

    async def stop(self, hard: asyncio.Event) -> None:
        """Send SIGTERM to all nodes, then SIGKILL after STOP_SECONDS or when `hard` is set. Waits for them to exit."""
        for node in self.all:
            node.signal(signal.SIGTERM)
        if self._watchers:
            kill_now = asyncio.create_task(hard.wait())
            ended: asyncio.Future[Any] = asyncio.gather(*self._watchers)
            await asyncio.wait([ended, kill_now], timeout=STOP_SECONDS, return_when=asyncio.FIRST_COMPLETED)
            kill_now.cancel()
        for node in self.all:
            node.signal(signal.SIGKILL)
        await asyncio.gather(*self._watchers)


@contextlib.contextmanager
def temporary_data() -> Iterator[Path]:
    """A temporary directory, locked while in use so that later runs can detect abandoned ones."""
    _remove_stale(Path(tempfile.gettempdir()))
    folder = Path(tempfile.mkdtemp(prefix=TEMPORARY_PREFIX))
    lock = os.open(folder / ".in-use", os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
    fcntl.flock(lock, fcntl.LOCK_EX)
    try:
        yield folder
    finally:
        try:
            asyncio.run(_stop_restarted(folder))
            if _holders(folder):
                print(f"kvstore dev: a node is still running, so {folder} is kept", file=sys.stderr)
            else:
                shutil.rmtree(folder, ignore_errors=True)
        finally:
            os.close(lock)


def _holders(folder: Path) -> list[int]:
    """The processes that have a node's directory in `folder` open."""
    from kvstore.storage.directory import holder  # deferred, to keep startup fast

    return [pid for path in folder.glob("*") if (pid := holder(path)) is not None]


async def _stop_restarted(folder: Path) -> None:
    """Stop the nodes that were restarted by hand, and wait for them for up to STOP_SECONDS."""
    for pid in filter(None, _holders(folder)):
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signal.SIGTERM)
    deadline = time.monotonic() + STOP_SECONDS
    while _holders(folder) and time.monotonic() < deadline:  # noqa: ASYNC110 (they are not child processes)
        await asyncio.sleep(0.05)


def _remove_stale(parent: Path) -> None:
    for folder in parent.glob(f"{TEMPORARY_PREFIX}*"):
        try:
            if folder.is_symlink() or folder.stat().st_uid != os.getuid():
                continue
            if time.time() - folder.stat().st_mtime < STALE_SECONDS or _holders(folder):
                continue
            lock = os.open(folder / ".in-use", os.O_RDWR | os.O_CLOEXEC)
        except OSError:
            continue
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            continue
        else:
            shutil.rmtree(folder, ignore_errors=True)
        finally:
            os.close(lock)

"""Runs the programs in subprocesses from which platform-specific modules and calls have been removed."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.backups.backup.destination import DestinationRefused
from kvstore.backups.backup.directory import BackupDirectory
from kvstore.cli.main import KVCTL
from tests.backups.archive.samples import GOLDEN
from tests.cli.conftest import endpoints_of, three_nodes
from tests.cli.dev_process import all_gone, dev
from tests.cli.serve_process import WITHOUT_LINUX

WITHOUT_POSIX = """
import asyncio, json, os, signal, sys, time
for name in "uvloop fcntl termios resource pwd grp tty pty".split():
    sys.modules[name] = None
for module, names in (
    (os, "nice chown fchown fchmod getuid fork register_at_fork killpg pread pwrite fdatasync O_DIRECTORY O_CLOEXEC"),
    (signal, "SIGHUP SIGKILL SIGPIPE SIGWINCH"),
    (time, "CLOCK_BOOTTIME CLOCK_MONOTONIC clock_gettime clock_gettime_ns"),
    (asyncio.SelectorEventLoop, "add_signal_handler"),
):
    for name in names.split():
        delattr(module, name)
"""
KVCTL_COMMANDS = """
from kvstore.cli.main import kvctl
codes = {}
for command in sys.argv[1:]:
    try:
        kvctl(command.split())
    except SystemExit as end:
        codes[command] = end.code
print(json.dumps(codes))
"""
WORKER = """
import threading
del signal.SIGURG, signal.pthread_kill, signal.pthread_sigmask
from kvstore.cli.main import kvstore
from kvstore.client import SyncClient
from kvstore.system import kill_timer
from kvstore.workflows import Workflows
from kvstore.workflows.supervision import keeper
keeper.sys = kill_timer.sys = type("sys", (), {"platform": "win32"})
def use():
    try:
        with SyncClient(sys.argv[1], timeout=60) as kv:
            print((runs := Workflows(kv)).result(runs.start("job"), timeout=60))
    finally:
        signal.raise_signal(signal.SIGINT)
threading.Thread(target=use).start()
kvstore(["worker", "jobs", "--endpoints", sys.argv[1]])
"""
JOBS = """
from kvstore.workflows import step, workflow
@step
def answer() -> int:
    return 42
@workflow
async def job() -> int:
    return await answer()
"""


@pytest.mark.slow
def test_kvctl_without_uvloop_and_posix(tmp_path: Path) -> None:
    succeeding = [
        "whoami",
        *("--help", "put a 1", "get a", "cas a 2 --expect 1", "scan", "explain a", "export a.gz", "export ./a.gz"),
        *("incr n", "ttl n 1h", "count", "history a", "watch a --initial --limit 1"),
        *("ls", "txn", "lease grant 1h", "lease list"),
        *("delete a", "import a.gz", "backup folder", "backup b.tar", "backup verify b.tar"),
        *("keyspaces create scratch", "keyspaces delete scratch --yes"),
        *("delete-range --all --yes", "restore b.tar", "top --once", "status", "members", "keyspaces", "shards"),
        "keyspaces set default --quota 1GiB",
        *("routes", "operators", "settings get", "node undrain n1", "check", "defrag", "time", "time correct"),
        *("certs ca", "certs node n1", "certs client app", "bundle cluster --host n1=10.0.0.1"),
        *("tokens list", "requirements", "requirements remove tls", "standby status"),
        *("queue put q a", "queue stats q"),
        *("workflows start order --id 1", "workflows show 1", "workflows list"),
        *(f"archive {command} {GOLDEN}" for command in ("list", "verify")),
        "lock job -- true",
        "bench --duration 0.1 --warmup 0 --keys 10 --clients 1",
    ]
    others = ["doctor", "node can-stop n1", "replicas add 2 n9", "recover plan missing --out plan", "recover survey ."]
    others += ["archive follow folder", "rewind --prefix a --to 2020-01-01T00:00:00Z --dry-run"]
    assert {command.split()[0] for command in succeeding + others} >= set().union(*KVCTL.values())
    with three_nodes() as cluster:
        result = subprocess.run(
            [sys.executable, "-c", WITHOUT_POSIX + KVCTL_COMMANDS, *succeeding, *others],
            env=os.environ | {"KVCTL_ENDPOINTS": endpoints_of(cluster), "KVCTL_TRACEBACK": "1"},
            input='{"then": [{"op": "get", "key": "a"}]}',
            cwd=tmp_path,
            capture_output=True,
            text=True,
        )
    assert result.returncode == 0, result.stderr
    codes = json.loads(result.stdout.splitlines()[-1])
    assert [command for command in succeeding if codes[command]] == [], result.stderr
    assert result.stderr.count("UNSUPPORTED") == 1, "only a node's data directory needs POSIX"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["a.gz", "b.tar", "certs", "cluster", "folder"]


@pytest.mark.slow
def test_a_worker_without_uvloop_and_posix(tmp_path: Path) -> None:
    (tmp_path / "jobs.py").write_text(JOBS)
    with three_nodes() as cluster:
        command = [sys.executable, "-c", WITHOUT_POSIX + WORKER, endpoints_of(cluster)]
        result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=90)
    assert (result.returncode, result.stdout.split()[-1:]) == (0, ["42"]), result.stderr
    assert "Traceback" not in result.stderr


def test_backups_exclude_each_other_without_flock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "fcntl", None)
    with BackupDirectory(tmp_path), pytest.raises(DestinationRefused, match="being written"):
        BackupDirectory(tmp_path).__enter__()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_dev_without_linux_leaves_no_nodes_when_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sitecustomize.py").write_text(WITHOUT_LINUX)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with dev("--nodes", "2", temporary=tmp_path) as run:
        run.wait_for("The cluster is up")
        nodes = run.nodes()
        assert len(nodes) == 2
        assert not any("uvloop" in mapped.path for mapped in nodes[0].memory_maps())
        run.process.kill()
        assert all_gone(nodes)

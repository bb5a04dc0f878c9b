"""`kvstore dev` runs real nodes, reports their exits, and leaves nothing behind."""

import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from urllib.request import urlopen

import pytest

from kvstore.cli.server import dev_processes
from kvstore.cli.server.dev_processes import plan_nodes, temporary_data
from kvstore.cli.server.dev_view import what_to_try
from kvstore.system.child_process import NO_FIRST_START_FILE, describe_exit, environment
from tests.cli.dev_process import WAIT_SECONDS, all_gone, dev


def test_it_runs_shows_a_kill_and_leaves_nothing_behind(tmp_path: Path) -> None:
    with dev(temporary=tmp_path) as run:
        run.wait_for("The cluster is up")
        run.wait_for("Metrics ")
        nodes = run.nodes()
        assert len(nodes) == 3
        victim = next(node for node in nodes if "n2" in node.cmdline())
        victim.kill()
        run.wait_for("^n2 is down: killed by SIGKILL$")
        assert "serve --name n2" in run.wait_for("to start it again: (.*)$")[1]
        run.process.send_signal(signal.SIGINT)
        run.wait_for("^stopped$")
        assert run.process.wait(WAIT_SECONDS) == 0
        assert all_gone(nodes)
        assert list(tmp_path.iterdir()) == []
        for name in ("n1", "n2", "n3"):
            assert any(line.startswith(f"{name} is up at http://127.0.0.1:") for line in run.seen)
        assert any(re.fullmatch(r"n\d leads shard 2 in term \d+", line) for line in run.seen)


def test_data_can_be_kept(tmp_path: Path) -> None:
    data = tmp_path / "data"
    for _ in range(2):
        with dev("--nodes", "1", "--data", str(data), temporary=tmp_path) as run:
            run.wait_for("The cluster is up")
            run.process.terminate()
            assert run.process.wait(WAIT_SECONDS) == 0
    assert sorted(path.name for path in data.iterdir()) == ["n1", "n1.log"]
    assert (data / "n1.log").read_text().count("serve: serving") == 2


def test_nodes_die_with_a_parent_that_is_killed(tmp_path: Path) -> None:
    with dev("--nodes", "2", temporary=tmp_path) as run:
        run.wait_for("The cluster is up")
        nodes = run.nodes()
        run.process.kill()
        assert all_gone(nodes)


def test_it_ends_when_every_node_has_ended(tmp_path: Path) -> None:
    """The only node refuses to start because its data directory is a file."""
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "n1").write_text("in the way")
    with dev("--nodes", "1", "--data", str(tmp_path / "data"), temporary=tmp_path) as run:
        run.wait_for("^n1 is down: exit code 2$")
        run.wait_for("last log line: kvstore: ")
        run.wait_for("^all nodes have exited$")
        assert run.process.wait(WAIT_SECONDS) == 1


def test_a_busy_port_is_refused_before_anything_starts(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        ended = subprocess.run(
            [sys.executable, "-m", "kvstore.cli", "dev", "--nodes", "1", "--port", str(port)],
            capture_output=True,
            text=True,
            timeout=WAIT_SECONDS,
            env=os.environ | {"TMPDIR": str(tmp_path)},
        )
    assert ended.returncode == 2
    assert ended.stderr.startswith(f"kvstore dev: port {port} is not free")
    assert ended.stdout == ""
    assert list(tmp_path.iterdir()) == []


def test_the_plan_founds_one_cluster(tmp_path: Path) -> None:
    first, second = plan_nodes(nodes=2, port=8001, data=tmp_path, log_level="info")
    founders = "n1=127.0.0.1:8001,n2=127.0.0.1:8002"
    assert (first.name, first.url, second.name, second.url) == (
        "n1",
        "http://127.0.0.1:8001",
        "n2",
        "http://127.0.0.1:8002",
    )
    for node in (first, second):
        assert node.command[node.command.index("--initial-cluster") + 1] == founders
        assert node.command[node.command.index("--data") + 1] == str(tmp_path / node.name)


def test_settings_of_the_caller_do_not_reach_the_nodes() -> None:
    kept = environment({"KVSTORE_LISTEN": "0.0.0.0:1", "PYTHONOPTIMIZE": "1", "PATH": "/bin"})
    assert kept == {"PATH": "/bin", "PYTHONUNBUFFERED": "1", NO_FIRST_START_FILE: "1"}


@pytest.mark.parametrize(
    ("exit_code", "text"),
    [(0, "exit code 0"), (2, "exit code 2"), (-9, "killed by SIGKILL"), (-99, "killed by signal 99")],
)
def test_exits_in_words(exit_code: int, text: str) -> None:
    assert describe_exit(exit_code) == text


def test_the_next_run_removes_the_data_of_a_killed_parent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    stale = tmp_path / f"{dev_processes.TEMPORARY_PREFIX}stale"
    young = tmp_path / f"{dev_processes.TEMPORARY_PREFIX}young"
    other = tmp_path / "something-else"
    for folder in (stale, young, other):
        folder.mkdir()
        (folder / ".in-use").touch()
    old = time.time() - 3_600
    os.utime(stale, (old, old))
    os.utime(other, (old, old))
    with temporary_data() as mine:
        os.utime(mine, (old, old))
        assert not stale.exists()
        with temporary_data() as another:
            assert mine.exists()
            assert another != mine
    assert sorted(tmp_path.iterdir()) == sorted([young, other])


def test_a_node_restarted_by_hand_stops_before_its_data_is_removed(tmp_path):
    with dev("--nodes", "2", temporary=tmp_path) as run:
        run.wait_for("The cluster is up")
        next(node for node in run.nodes() if "n2" in node.cmdline()).kill()
        command = shlex.split(run.wait_for("to start it again: (.*)$")[1])
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as again:
            try:
                run.wait_for("^n2 is up")
                run.process.send_signal(signal.SIGINT)
                _, log = again.communicate(timeout=WAIT_SECONDS)
            finally:
                again.kill()
        assert again.returncode == 0, log
        assert run.process.wait(WAIT_SECONDS) == 0
        assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("nodes", [1, 2, 3])
def test_a_kill_is_suggested_only_if_a_majority_survives_it(nodes: int, tmp_path: Path) -> None:
    text = "\n".join(what_to_try(plan_nodes(nodes=nodes, port=7001, data=tmp_path, log_level="info")))
    assert ("keep serving" in text, "kill" in text.replace(str(tmp_path), "")) == (nodes == 3, nodes == 3)
    assert ("each node" in text) == (nodes > 1)


def test_the_dashboard_of_a_single_node_may_edit_keys(tmp_path: Path) -> None:
    with dev("--nodes", "1", temporary=tmp_path) as cluster:
        cluster.wait_for("1 node, data in")
        cluster.wait_for("The cluster is up")
        with urlopen(f"http://127.0.0.1:{cluster.port}/v1/events", timeout=WAIT_SECONDS) as events:
            hello = next(line for line in events if line.startswith(b"data:"))
    assert json.loads(hello.removeprefix(b"data:"))["writes"] is True

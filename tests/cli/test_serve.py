"""`kvstore serve` as a real process: its refusals, startup and exit."""

import errno
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import msgspec
import pytest

from kvstore.base.errors import StartRefused
from kvstore.node.http import bind_address
from kvstore.server.gossip.endpoint import bind_datagrams
from kvstore.storage.os_limits import is_temporary
from kvstore.testing.ports import free_port
from tests.cli.serve_process import ENVIRONMENT, WAIT_SECONDS, running, serve


def refusal(process: subprocess.Popen[str]) -> str:
    """Return the single error line of a process that refused to start."""
    out, err = process.communicate(timeout=WAIT_SECONDS)
    assert process.returncode == 2, err
    assert out == ""
    lines = err.splitlines()
    assert len(lines) == 1, err
    return lines[0]


def test_python_without_asserts_is_refused(tmp_path: Path) -> None:
    asked = ("--name", "n1", "--data", str(tmp_path))
    assert refusal(serve(*asked, python=("-O",))).startswith("kvstore: python -O")
    assert refusal(serve(*asked, PYTHONOPTIMIZE="1")).startswith("kvstore: python -O")


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ((), "kvstore: --name is missing"),
        (
            ("--name", "n1", "--data", "{}", "--listen", "0.0.0.0:1", "--advertise", "h:1"),
            "kvstore: --listen 0.0.0.0:1 is beyond loopback",
        ),
        (("--name", "n1", "--data", "{}", "--config", "/nonexistent"), "kvstore: --config /nonexistent: No such file"),
        (("--name", "n1", "--data", "/dev/null/x"), "kvstore: "),
    ],
)
def test_invalid_options_are_reported_in_one_line(tmp_path: Path, arguments: tuple[str, ...], says: str) -> None:
    assert refusal(serve(*(part.format(tmp_path) for part in arguments))).startswith(says)


def test_a_directory_in_use_or_of_another_node_is_refused(tmp_path: Path) -> None:
    data = ("--data", str(tmp_path / "d"))
    with running("--name", "n1", *data):
        assert str(tmp_path) in refusal(serve("--name", "n1", *data, "--listen", f"127.0.0.1:{free_port()}"))
    line = refusal(serve("--name", "n2", *data, "--listen", f"127.0.0.1:{free_port()}"))
    assert "belongs to node n1, not n2" in line


def test_a_taken_port_is_refused(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        line = refusal(serve("--name", "n1", "--data", str(tmp_path), "--listen", f"127.0.0.1:{port}"))
    assert str(port) in line


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_stops_gracefully_and_the_data_is_there_again(tmp_path: Path, number: signal.Signals) -> None:
    arguments = ("--name", "n1", "--data", str(tmp_path / "d"))
    with running(*arguments) as (process, url):
        put = urllib.request.Request(f"{url}/v1/kv/default/a", data=b"1", method="PUT")
        with urllib.request.urlopen(put, timeout=10) as answer:
            assert answer.status == 200
        process.send_signal(number)
        _, err = process.communicate(timeout=WAIT_SECONDS)
        assert process.returncode == 0, err
        assert f"stopping signal={number.name}" in err
        assert err.splitlines()[-1].endswith("n1 serve: stopped")
    with running(*arguments) as (_, url), urllib.request.urlopen(f"{url}/v1/kv/default/a", timeout=10) as answer:
        assert answer.read() == b"1"


def test_a_node_that_waits_for_its_founders_can_be_stopped(tmp_path: Path) -> None:
    port, absent = free_port(), free_port()
    founders = f"n1=127.0.0.1:{port},n2=127.0.0.1:{absent}"
    process = serve(
        "--name", "n1", "--data", str(tmp_path), "--listen", f"127.0.0.1:{port}", "--initial-cluster", founders
    )
    deadline = time.monotonic() + WAIT_SECONDS
    while time.monotonic() < deadline:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                break
        time.sleep(0.02)
    process.terminate()
    _, err = process.communicate(timeout=WAIT_SECONDS)
    assert process.returncode == 0, err


def test_log_lines_in_json(tmp_path: Path) -> None:
    with running("--name", "n1", "--data", str(tmp_path / "d"), "--log-format", "json") as (process, _):
        process.terminate()
        _, err = process.communicate(timeout=WAIT_SECONDS)
    lines = [msgspec.json.decode(line) for line in err.splitlines()]
    assert all(line["node"] == "n1" and line["level"] and line["message"] for line in lines)
    serving = next(line for line in lines if line["message"] == "serving")
    assert serving["address"].startswith("127.0.0.1:")


FAKE_NODE = """
import asyncio, os, signal, sys
from types import SimpleNamespace
from kvstore.server.resources.memory import Memory
import kvstore.node

class FakeNode:
    '''Starts at once; its stop never ends. With "fatal" it breaks a moment after it began, with "callback" one of its
    callbacks does, with "task" a task that nobody waits for.'''
    def __init__(self, config):
        self.config, self.address = config, config.advertise_address
        self.fatal = asyncio.get_running_loop().create_future()
        self.on_fatal = self.fatal.set_result
        self.metrics = kvstore.node.node.Metrics(node="n1")
        self.multiraft = SimpleNamespace(environment=SimpleNamespace(memory=Memory()))
    async def start(self):
        if sys.argv[1] == "fatal":
            asyncio.get_running_loop().call_later(0.01, self.fatal.set_result, OSError("fsync failed"))
        elif sys.argv[1] == "callback":
            asyncio.get_running_loop().call_later(0.01, self.break_invariant)
        elif sys.argv[1] == "task":
            asyncio.get_running_loop().call_later(0.01, lambda: asyncio.create_task(self.work()))
        else:
            asyncio.get_running_loop().call_later(0.01, os.kill, os.getpid(), signal.SIGTERM)
    def break_invariant(self):
        assert not self.fatal, "ranges overlap"
    async def work(self):
        self.break_invariant()
    async def stop(self):
        os.kill(os.getpid(), signal.SIGTERM)
        await asyncio.Event().wait()

kvstore.node.Node = FakeNode
from kvstore.cli.main import kvstore as command
command(["serve", "--name", "n1", "--data", sys.argv[2]])
"""


@pytest.mark.parametrize(
    ("how", "exit_code", "says"),
    [
        ("fatal", 1, "OSError: fsync failed"),
        ("callback", 1, "AssertionError: ranges overlap"),
        ("task", 1, "AssertionError: ranges overlap"),
        ("signals", 128 + signal.SIGTERM, "second signal: exiting immediately"),
    ],
)
def test_a_fatal_error_and_a_second_signal_end_at_once(tmp_path: Path, how: str, exit_code: int, says: str) -> None:
    (tmp_path / "FORMAT").touch()  # or the directory would count as removed
    command = [sys.executable, "-c", FAKE_NODE, how, str(tmp_path)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_SECONDS, env=ENVIRONMENT)
    assert ended.returncode == exit_code, ended.stderr
    assert says in ended.stderr and "AttributeError" not in ended.stderr


def test_the_address_in_initial_cluster_only_matters_at_bootstrap(tmp_path: Path) -> None:
    node = ("--name", "n1", "--data", str(tmp_path))
    stale = ("--initial-cluster", f"n1=127.0.0.1:{free_port()}")
    process = serve(*node, *stale, "--listen", f"127.0.0.1:{free_port()}", "--log-level", "error")
    assert "--initial-cluster must contain n1=" in refusal(process)
    with running(*node) as (_, url):
        urllib.request.urlopen(urllib.request.Request(f"{url}/v1/kv/default/a", b"1", method="PUT")).close()
    with running(*node, *stale) as (_, url), urllib.request.urlopen(f"{url}/v1/kv/default/a") as answer:
        assert answer.read() == b"1"


@pytest.mark.parametrize("flag", ["--join", "--initial-cluster"])
def test_absent_peers_give_an_exit_code_that_supervisors_restart(tmp_path, flag):
    own, absent = (f"127.0.0.1:{free_port()}" for _ in range(2))
    peers = absent if flag == "--join" else f"n1={own},n2={absent}"
    process = serve("--name", "n1", "--data", str(tmp_path), "--listen", own, flag, peers, "--start-timeout-ms", "200")
    _, err = process.communicate(timeout=WAIT_SECONDS)
    assert process.returncode == 75, err
    assert "could not form or join" in err.splitlines()[-1]


@pytest.mark.parametrize("bind", [bind_address, bind_datagrams])
@pytest.mark.parametrize(
    ("error", "temporary"),
    [
        (socket.gaierror(socket.EAI_AGAIN, "no answer from DNS"), True),
        (OSError(errno.EADDRNOTAVAIL, "not assigned"), True),
        (OSError(errno.EACCES, "privileged port"), False),
    ],
)
def test_an_address_that_is_not_up_yet_is_a_temporary_refusal(monkeypatch, bind, error, temporary):
    def fail(*_):
        raise error

    monkeypatch.setattr(socket.socket, "bind", fail)
    with pytest.raises(StartRefused) as refused:
        bind("127.0.0.1:1")
    assert is_temporary(refused.value) == temporary


@pytest.mark.parametrize("replaced", [False, True])
def test_a_node_whose_directory_disappears_exits_and_says_so(tmp_path, replaced):
    data = tmp_path / "d"
    with running("--name", "n1", "--data", str(data)) as (process, _):
        process.send_signal(signal.SIGSTOP)
        data.rename(tmp_path / "moved")
        if replaced:
            data.mkdir()
        process.send_signal(signal.SIGCONT)
        _, err = process.communicate(timeout=WAIT_SECONDS)
    assert process.returncode == 2, err  # a restart would form an empty cluster
    assert "the data directory was removed" in err
    assert "Traceback" not in err

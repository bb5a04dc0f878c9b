"""What a script relies on: exact values in pipes, and exit codes that were checked."""

import asyncio
import gc
import json
import os
import resource
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from kvstore.base.errors import Timeout, Unavailable
from kvstore.cli.records import readable
from kvstore.cli.target import new_command_loop
from kvstore.client import Client
from kvstore.remote.rest import Rest
from kvstore.server.transport.certificates import make_ca, make_node
from kvstore.testing import ThreadedCluster
from tests.cli.conftest import Kvctl, endpoints_of, on_loop, three_nodes
from tests.cli.terminal import CTRL_C, KVCTL, Terminal

VALUES = [b"s3\\cret", b'{"a": "\\"b\\""}\n', b"one\r\ntwo\t", b"\x1b[31mred", b"\xff\x00", "é\x85".encode(), b""]
BENCH = "bench", "--workload=put", "--duration=0.1", "--warmup=0", "--keys=10", "--clients=1"


def spawn(ctl: Kvctl, *arguments: str, **options: Any) -> subprocess.CompletedProcess[bytes]:
    options.setdefault("stderr", subprocess.PIPE)
    return subprocess.run([sys.executable, "-c", KVCTL, "--endpoints", ctl.endpoints, *arguments], **options)


# -- values


@pytest.mark.parametrize("value", VALUES)
def test_a_pipe_gets_the_exact_value(ctl: Kvctl, value: bytes) -> None:
    ctl("put", "a", "-", stdin=value)
    assert ctl("get", "a").stdout_bytes == value
    assert ctl("get", "a", "--raw").stdout_bytes == value


@pytest.mark.parametrize("command", ["get a", "export -"])
def test_a_terminal_gets_no_control_characters(ctl: Kvctl, command: str) -> None:
    ctl("put", "a", "\x1b]0;title\x07\x9b2J")
    with Terminal(ctl.endpoints, *command.split()) as terminal:
        assert terminal.end() == 0
    assert "\\u009b2J" in terminal.text
    assert not any(control in terminal.text for control in ("\x1b]", "\x07", "\x9b"))


def test_listings_distinguish_all_keys(ctl: Kvctl) -> None:
    keys = ["a\nb", "a\\nb", "a\x85", "a\udc85"]
    for key in keys:
        ctl("put", key, "1")
    assert len(set(ctl("scan", "--keys-only").stdout.splitlines())) == len(keys)
    assert not {readable(bytes([n])) for n in range(128, 256)} & {readable(chr(n).encode()) for n in range(128, 256)}


def test_a_run_id_is_exact_alone_and_escaped_in_a_list(ctl: Kvctl) -> None:
    for run_id in ("a\xa0b", "a\\u00a0b"):
        assert ctl("workflows", "start", "order", "--id", run_id).stdout == f"{run_id}\n"
    listed = {line.split()[0] for line in ctl("workflows", "list").stdout.splitlines()}
    assert listed >= {"a\\u00a0b", "a\\\\u00a0b"}


def test_a_setting_keeps_its_digits(ctl: Kvctl, monkeypatch: pytest.MonkeyPatch) -> None:
    async def settings(*_: object) -> Any:
        return {"settings": [{"name": "share", "value": 0.123456789}, {"name": "seconds", "value": 1234567.0}]}

    monkeypatch.setattr(Rest, "get", settings)
    assert [ctl("settings", "get", name).stdout for name in ("share", "seconds")] == ["0.123456789\n", "1234567\n"]


# -- lost output


@pytest.fixture
def closed_pipe() -> Iterator[int]:
    reading, writing = os.pipe()
    os.close(reading)
    yield writing
    os.close(writing)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "code"), [("get a", 1), ("ttl a", 1), ("queue stats q", 1), ("incr a", 5), ("ttl a 1h", 5)]
)
def test_lost_output_says_whether_data_may_have_changed(ctl: Kvctl, closed_pipe: int, command: str, code: int) -> None:
    ctl("put", "a", "1")
    done = spawn(ctl, *command.split(), stdout=closed_pipe)
    assert (done.returncode, done.stderr) == (code, b"")
    with open("/dev/full", "wb") as full:
        assert spawn(ctl, *command.split(), stdout=full, stderr=full).returncode == code


@pytest.mark.parametrize("unbuffered", ["", "1"])
@pytest.mark.parametrize("command", ["get a", "get a --raw", "export -"])
def test_a_short_write_is_a_failure(ctl: Kvctl, tmp_path: Path, command: str, unbuffered: str) -> None:
    ctl("put", "a", "x" * 50_000)
    with open(tmp_path / "out", "wb") as file:
        done = spawn(
            ctl,
            *command.split(),
            stdout=file,
            env=os.environ | {"PYTHONUNBUFFERED": unbuffered, "PYTHONDONTWRITEBYTECODE": "1"},
            preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (1_000, 1_000)),
        )
    assert (done.returncode, done.stderr.count(b"\n")) == (1, 1)
    assert b"IO_ERROR" in done.stderr


# -- claims


def test_a_read_has_no_unknown_outcome(ctl: Kvctl, monkeypatch: pytest.MonkeyPatch) -> None:
    async def times_out(*_: object, **__: object) -> None:
        raise Timeout("no answer")

    monkeypatch.setattr("kvstore.workflows.client.collect", times_out)
    assert "TIMEOUT" in ctl.error("workflows", "list", exit_code=1)


def test_status_fails_if_leaders_are_named_but_no_read_succeeds(
    ctl: Kvctl, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def not_ready(*_: object, **__: object) -> None:
        raise Unavailable("shard 2 cannot be read")

    assert ctl.json("status")["serving"] is True
    monkeypatch.setattr(type(cluster.nodes["n1"].admin), "ready", not_ready)
    result = ctl("status", "-o", "json", exit_code=1)
    shown = json.loads(result.stdout)
    assert (shown["serving"], shown["healthy"], len(shown["nodes"])) == (False, False, 3)
    assert "shard 2 cannot be read" in json.loads(result.stderr)["message"]


@pytest.mark.slow
def test_status_succeeds_only_with_a_majority() -> None:
    with three_nodes() as cluster:
        ctl = Kvctl(endpoints_of(cluster))

        async def serves() -> bool:
            return (await asyncio.to_thread(ctl, "status", exit_code=None)).exit_code == 0

        cluster.stop("n3")
        on_loop(cluster, lambda local: local.until(serves))
        assert ctl.json("status")["healthy"] is False
        cluster.stop("n2")
        assert "the cluster is not ready" in ctl("status", "--timeout", "1", exit_code=1).stderr


def test_shards_fails_if_the_list_lacks_a_shard(ctl: Kvctl, monkeypatch: pytest.MonkeyPatch) -> None:
    async def only_meta(self: Any, rest: Rest) -> Any:
        return [row for row in await rest.get("/v1/shards", object) if row["id"] == 1] if self.name == "n1" else None

    monkeypatch.setattr("kvstore.cli.reach.Reached.shards", only_meta)
    result = ctl("shards", exit_code=1)
    assert "1 (meta)" in result.stdout
    assert "INCOMPLETE: the list lacks shard 2" in result.stderr


def test_a_cancelled_drain_is_a_conflict(ctl: Kvctl, monkeypatch: pytest.MonkeyPatch) -> None:
    async def not_draining(*_: object, **__: object) -> Any:
        return {"draining": False, "done": False, "ready": False}

    monkeypatch.setattr(Rest, "change", not_draining)
    monkeypatch.setattr(Rest, "get", not_draining)
    monkeypatch.setattr("kvstore.cli.admin.placement.LOOK_SECONDS", 0)
    assert "cancelled" in ctl("node", "drain", "n1", "--wait", exit_code=4).stderr


def test_bench_fails_if_nothing_succeeded(ctl: Kvctl, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refused(*_: object, **__: object) -> None:
        await asyncio.sleep(0.001)
        raise Unavailable("no leader")

    monkeypatch.setattr(Client, "put", refused)
    assert "no operation succeeded" in ctl(*BENCH, exit_code=1).stderr


def test_bench_fails_if_its_keys_remain(ctl: Kvctl, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refused(*_: object, **__: object) -> None:
        raise Unavailable("no leader")

    monkeypatch.setattr(Client, "delete_range", refused)
    assert "were not deleted" in ctl(*BENCH, exit_code=1).stderr


@pytest.mark.parametrize("command", ["delete-range --all", "keyspaces delete none", "node remove n9"])
def test_ctrl_c_at_a_prompt_is_an_interruption(ctl: Kvctl, command: str) -> None:
    with Terminal(ctl.endpoints, *command.split()) as terminal:
        terminal.until(lambda text: "[y/N]" in text)
        terminal.press(CTRL_C)
        assert terminal.end() == 130


def test_timeout_ends_a_watch_with_a_token(ctl: Kvctl) -> None:
    ctl("put", "a", "1")
    result = ctl("watch", "a", "--initial", "--limit", "2", "--timeout", "1", "-o", "json", exit_code=4)
    error = json.loads(result.stderr)
    assert (json.loads(result.stdout)["value"], error["error"]) == ("1", "WATCH_TIMEOUT")
    ctl("put", "a", "2")
    assert ctl("watch", "a", "--resume", error["token"], "--limit", "1", "--timeout", "60").stdout.endswith("\ta\t2\n")


@pytest.mark.slow
def test_an_outage_is_not_reported_as_a_quiet_watch() -> None:
    command = [sys.executable, "-c", KVCTL, "watch", "a", "--timeout", "4"]
    with ThreadedCluster(nodes=1) as cluster:
        watch = subprocess.Popen([*command, "--endpoints", endpoints_of(cluster)], stderr=subprocess.PIPE, text=True)
        first = watch.stderr.readline()
    rest = watch.communicate(timeout=60)[1]
    assert (first.partition(";")[0], watch.returncode) == ("watching", 1), rest
    assert "continue with --resume" in rest


def test_the_default_timeout_does_not_end_a_watch(ctl: Kvctl, monkeypatch: pytest.MonkeyPatch) -> None:
    ctl("put", "a", "1", "--ttl", "2s")
    monkeypatch.setattr("kvstore.cli.target.OPERATION_SECONDS", 1.0)
    assert ctl("watch", "a", "--initial", "--limit", "2").stdout.splitlines()[-1].startswith("delete")


# -- TLS


async def cancel_handshakes(address: str, context: ssl.SSLContext) -> None:
    """Cancel a connection attempt after each number of loop iterations, all so slow that the node has answered."""
    loop = asyncio.get_running_loop()
    host, _, port = address.partition(":")
    for iterations in range(8):
        with socket.socket() as connected:
            connected.connect((host, int(port)))
            connecting = loop.create_connection(asyncio.Protocol, sock=connected, ssl=context, server_hostname=host)
            attempt = asyncio.create_task(connecting)
            for _ in range(iterations + 1):
                await asyncio.sleep(0)
                loop.call_soon(time.sleep, 0.02)
            attempt.cancel()
            with suppress(asyncio.CancelledError):
                (await attempt)[0].abort()
            await asyncio.sleep(0.01)


def test_a_cancelled_handshake_prints_no_traceback(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    ca = make_ca()
    node = make_node(ca, "node", ["127.0.0.1"])
    files = {"tls_ca": ca.cert, "tls_cert": node.cert, "tls_key": node.key}
    for name, data in files.items():
        (tmp_path / name).write_bytes(data)
    settings: dict[str, Any] = {name: tmp_path / name for name in files}
    context = ssl.create_default_context(cafile=tmp_path / "tls_ca")
    with ThreadedCluster(nodes=1, **settings) as cluster, asyncio.Runner(loop_factory=new_command_loop) as runner:
        runner.run(cancel_handshakes(cluster.address("n1"), context))
        runner.get_loop().call_exception_handler({"message": "a bug", "exception": RuntimeError()})
    assert [record.getMessage() for record in caplog.records if record.name == "asyncio"] == ["a bug"]


def test_a_handshake_that_fails_as_it_is_cancelled_prints_no_traceback(caplog):
    async def cancel_after(turns):
        ours, theirs = socket.socketpair()
        with ours, theirs:
            theirs.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            options = {"sock": ours, "ssl": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), "server_hostname": "node"}
            attempt = asyncio.create_task(asyncio.get_running_loop().create_connection(asyncio.Protocol, **options))
            for _ in range(turns):
                await asyncio.sleep(0)
            attempt.cancel()
            with suppress(asyncio.CancelledError, ssl.SSLError):
                await attempt

    with asyncio.Runner(loop_factory=new_command_loop) as runner:
        for turns in range(5):
            runner.run(cancel_after(turns))
    gc.collect()
    assert [record.getMessage() for record in caplog.records if record.name == "asyncio"] == []

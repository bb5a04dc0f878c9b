"""No process waits for the reader of its output, and no line is lost silently."""

import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import urllib.request

import pytest

from kvstore.base.clock import SystemClock
from kvstore.client import SyncClient
from kvstore.server.metrics import Metrics
from kvstore.server.service.audit import AuditLog
from kvstore.system import queued_output
from kvstore.system.child_process import environment, tie_to_parent
from kvstore.system.queued_output import BATCH_BYTES, QueuedOutput
from kvstore.testing import ThreadedCluster
from kvstore.testing.polling import eventually
from tests.cli.conftest import Kvctl
from tests.cli.serve_process import two_free_ports


class Reader:
    def __init__(self):
        self.writes, self.asked, self.reads = [], threading.Event(), threading.Event()

    def __call__(self, data):
        self.asked.set()
        self.reads.wait()
        self.writes.append(data)


def test_the_oldest_lines_are_dropped_and_reported_at_the_gap(monkeypatch):
    monkeypatch.setattr(queued_output, "QUEUE_BYTES_MAX", 10_000)
    output = QueuedOutput(reader := Reader())
    output.put(b"first\n")
    assert reader.asked.wait(60)
    lines = [b"%09d\n" % number for number in range(3_000)]
    for line in lines:
        output.put(line)
    assert output.dropped == 2_000
    reader.reads.set()
    output.close()
    first, notice, *rest = b"".join(reader.writes).splitlines(keepends=True)
    assert (first, rest) == (b"first\n", lines[2_000:])
    assert notice.startswith(b"2,000 lines dropped")
    assert all(len(data) <= BATCH_BYTES and data.endswith(b"\n") for data in reader.writes)


def test_lines_that_cannot_be_written_are_reported_later():
    written, full = [], [True]

    def send(data):
        if full:
            raise OSError("no space")
        written.append(data)

    output = QueuedOutput(send)
    output.put(b"one\ntwo\n")
    assert output.drain()
    full.clear()
    output.put(b"three\n")
    output.close()
    assert (written[0][:15], written[1:]) == (b"2 lines dropped", [b"three\n"])


class FullPipe:
    """A full FIFO that is not drained until `read` is called."""

    def __init__(self, path):
        os.mkfifo(path)
        self.path, self.text = path, ""
        self.descriptor = os.open(path, os.O_RDWR | os.O_NONBLOCK)
        with contextlib.suppress(BlockingIOError):
            while True:
                os.write(self.descriptor, b"\n" * 4_096)

    def read(self):
        with contextlib.suppress(BlockingIOError):
            while True:
                self.text += os.read(self.descriptor, 1 << 20).decode()
        return self.text.strip()


@pytest.fixture
def pipe(tmp_path):
    pipe = FullPipe(tmp_path / "pipe")
    yield pipe
    os.close(pipe.descriptor)


async def test_audit_lines_that_a_stalled_fifo_does_not_take_go_to_the_log(pipe, monkeypatch, caplog):
    for name, value in (("QUEUE_BYTES_MAX", 1_000), ("PATIENCE_SECONDS", 0), ("LAST_SECONDS", 0)):
        monkeypatch.setattr(queued_output, name, value)
    metrics = Metrics(node="n1", process=False)
    audit = AuditLog(pipe.path, "n1", SystemClock(), metrics)
    for _ in range(100):
        audit.record("admin")
    assert 0 < metrics.audit_diverted < 100
    await audit.close()
    assert sorted(map(int, re.findall(r'"sequence": (\d+)', caplog.text))) == list(range(1, 101))
    assert metrics.audit_diverted == 100
    pipe.read()  # releases the thread


@pytest.fixture
def start(pipe, tmp_path):
    """Runs Python with both streams on the full pipe."""
    started = []

    def start(*arguments):
        with pipe.path.open("wb") as output:
            options = {"cwd": tmp_path, "env": environment(os.environ), "preexec_fn": tie_to_parent()}
            started.append(subprocess.Popen([sys.executable, *arguments], stdout=output, stderr=output, **options))
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.wait()


FLOOD = """
import logging, os, sys, warnings
from kvstore.cli.server import logs
from kvstore.system.queued_output import exit_now
logs.configure(node="n1", form="json", level="info")
warnings.warn("straight to stderr")
for number in range(20_000):
    logging.info("line %d", number)
open("flooded", "w").close()
"""


@pytest.mark.slow
@pytest.mark.parametrize("end", ["logging.error('last words'); exit_now(1)", "raise ValueError('last words')"])
@pytest.mark.parametrize("reads", [False, True])
def test_the_last_lines_arrive_if_they_are_read_and_the_process_ends_anyway(start, pipe, tmp_path, end, reads):
    wait = "while not os.path.exists('reading'): pass\n" if reads else ""
    process = start("-c", FLOOD + wait + end)
    eventually((tmp_path / "flooded").exists, seconds=60)
    if reads:
        (tmp_path / "reading").touch()
        eventually(lambda: "last words" in pipe.read()[-200:], seconds=60)
        records = [json.loads(line) for line in pipe.read().splitlines() if line.startswith("{")]
        dropped = sum(int(one["message"].split()[0].replace(",", "")) for one in records if one["level"] == "warning")
        written = sum(one["message"].startswith("line ") for one in records) + ("straight to" in pipe.text)
        assert dropped > 0 and dropped + written == 20_001
    assert process.wait(60) == 1


@pytest.mark.slow
@pytest.mark.parametrize("command", ["serve", "serve --processes 2", "dev"])
def test_servers_serve_and_stop(start, command):
    port = two_free_ports()
    flags = f"--nodes 1 --port {port}" if command == "dev" else f"--name n1 --listen 127.0.0.1:{port} --reserve-bytes 0"
    process = start("-m", "kvstore.cli", *command.split(), "--data", "data", *flags.split())
    with SyncClient(f"127.0.0.1:{port}", timeout=60) as kv:
        kv.put("key", "value")

    def metrics():
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=60) as response:
            return response.read()

    eventually(lambda: b"\nkvstore_output_dropped_lines_total 0" in metrics(), seconds=60)
    process.terminate()
    assert process.wait(60) == 0


ABORT = """
import ctypes
from kvstore.cli.server.serve import serve
from kvstore.node import Node
Node._start_tls = lambda _: ctypes.PyDLL(None)["__assert_fail"](b"last words", b"mdb.c", 1, b"mdb_put")
serve("--name n1 --data data".split())
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it needs /proc")
@pytest.mark.parametrize("kind", ["pipe", "socket"])
@pytest.mark.parametrize("full", [False, True])
def test_native_code_gets_from_its_message_to_its_abort(tmp_path, kind, full):
    reader, writer = os.pipe() if kind == "pipe" else (one.detach() for one in socket.socketpair())
    with open(reader, "rb", buffering=0) as log, open(writer, "wb", buffering=0) as output:
        os.set_blocking(writer, False)
        while full and output.write(b"\n" * 4_096):
            pass
        os.set_blocking(writer, True)
        done = subprocess.run([sys.executable, "-c", ABORT], stderr=output, cwd=tmp_path, timeout=60)
        assert (done.returncode, os.get_blocking(writer)) == (-signal.SIGABRT, True)
        assert (b"last words" in log.read(1 << 20)) is not full


WORKER = """
import logging, time
from kvstore.cli.server import worker_process
from kvstore.workflows import step, workflow
logging.basicConfig(level="INFO")
worker_process.RELEASE_SECONDS, worker_process.DUMP_SECONDS = 1.0, 0.5

@step
async def talk():
    print("." * 100_000, flush=True)
    logging.info("said")
    open("said", "w").close()
    time.sleep(600)

@workflow
async def chatty():
    await talk()
"""


@pytest.mark.slow
def test_a_worker_works_and_ends_although_its_stacks_cannot_be_printed(start, tmp_path):
    (tmp_path / "flows.py").write_text(WORKER)
    with ThreadedCluster(1) as cluster:
        endpoints = ("--endpoints", cluster.endpoints[0])
        process = start("-m", "kvstore.cli", "worker", "flows.py", "--shutdown-timeout", "1s", *endpoints)
        Kvctl(cluster.endpoints[0])("workflows", "start", "chatty")
        eventually((tmp_path / "said").exists, seconds=60)
        process.terminate()
        assert process.wait(60) == -signal.SIGKILL

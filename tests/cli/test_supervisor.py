"""The supervisor of `kvstore serve --processes`: its policy in simulated time, and three real hosts."""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from itertools import count, pairwise

import pytest

from jepsen.sim.loop import simulated
from kvstore.base.limits import GIB
from kvstore.client import Client
from kvstore.node.supervisor import host_directory
from kvstore.node.supervisor.host_link import DUMP_SIGNAL, SERVING, STARTING, STOPPING
from kvstore.node.supervisor.supervisor import (
    HUNG_LOOKS,
    HUNG_START_LOOKS,
    STABLE_SECONDS,
    STOP_SECONDS,
    Child,
    Supervisor,
    size_warnings,
)
from kvstore.server.config.node import NodeConfig
from kvstore.storage.directory import holder
from kvstore.system.child_process import activity, environment, tie_to_parent
from kvstore.testing.polling import until
from tests.cli.conftest import Kvctl
from tests.cli.serve_process import two_free_ports
from tests.crash.checked_load import Load
from tests.deploy.fetch import get_text


class FakeNode:
    """Each start exits at once with the next of `codes`, or raises it. Afterwards it runs until a signal."""

    stdin = None

    def __init__(self, data, *codes, new=False, hangs=False):
        data.mkdir()
        if not new:
            (data / "FORMAT").touch()
        self.child = Child(NodeConfig(name=data.name, data=data), self.start)
        self.codes, self.hangs = list(codes), hangs
        self.starts, self.signals = [], []
        self.pid, self.activity, self.unkillable = self, lambda: (False, 0), False

    async def start(self):
        self.starts.append(asyncio.get_running_loop().time())
        self.stdout = asyncio.StreamReader()
        if self.codes:
            self.exit(self.codes.pop(0))
        return self

    def exit(self, code):
        if isinstance(code, OSError):
            raise code
        self.code = code
        self.stdout.feed_eof()

    async def wait(self):
        return self.code

    def send(self, number):
        self.signals.append(number)
        if number == DUMP_SIGNAL:
            self.stdout.feed_data(b"File stuck.py\n")
        if self.unkillable:
            return
        if number == signal.SIGKILL or (number == signal.SIGTERM and not self.hangs):
            self.exit(0 if number == signal.SIGTERM else -number)

    @property
    def delays(self):
        return [round(later - earlier, 3) for earlier, later in pairwise(self.starts)]


def supervising(*nodes):
    supervisor = Supervisor([node.child for node in nodes], FakeNode.send, lambda node: node.activity())
    return supervisor, asyncio.ensure_future(supervisor.run())


@simulated
async def test_a_failing_node_is_restarted_with_bounded_backoff_while_the_others_run(tmp_path):
    healthy = FakeNode(tmp_path / "a")
    failing = FakeNode(tmp_path / "b", 1, -signal.SIGKILL, 75, 0, OSError("no memory"), 1, 1, 1)
    refusing = FakeNode(tmp_path / "c", 2, 2)
    supervisor, running = supervising(healthy, failing, refusing)
    await asyncio.sleep(100 + STABLE_SECONDS)
    assert (healthy.delays, failing.delays, refusing.delays) == ([], [0.5, 1, 2, 4, 8, 16, 30, 30], [30, 30])
    failing.exit(1)
    await asyncio.sleep(0.6)
    assert len(failing.starts) == 10
    supervisor.request_stop()
    assert await running == 0
    assert healthy.signals == failing.signals == refusing.signals == [signal.SIGTERM]


@simulated
async def test_a_new_node_waits_until_another_has_registered(tmp_path):
    first, second = FakeNode(tmp_path / "a", 75, new=True), FakeNode(tmp_path / "b", new=True)
    supervisor, running = supervising(first, second)
    await asyncio.sleep(100)
    assert (len(first.starts), second.starts) == (2, [])
    first.stdout.feed_data(b"registered\n")
    await asyncio.sleep(0.1)
    assert len(second.starts) == 1
    supervisor.request_stop()
    assert await running == 0


@simulated
async def test_a_host_whose_first_node_refuses_to_start_exits_with_its_code(tmp_path):
    first, second = FakeNode(tmp_path / "a", 2, new=True), FakeNode(tmp_path / "b", new=True)
    assert await supervising(first, second)[1] == 2
    assert (len(first.starts), second.starts) == (1, [])


@simulated
async def test_a_removed_node_stays_down_and_the_last_one_ends_the_host(tmp_path):
    nodes = FakeNode(tmp_path / "a"), FakeNode(tmp_path / "b")
    _, running = supervising(*nodes)
    for node in nodes:
        await asyncio.sleep(100)
        assert not running.done()
        host_directory.mark_removed(node.child.config.data)
        node.exit(2)
    assert await running == 2
    assert [len(node.starts) for node in nodes] == [1, 1]


@pytest.mark.parametrize(("requests", "seconds"), [(1, STOP_SECONDS), (2, 0)])
@simulated
async def test_a_node_that_does_not_stop_is_killed(tmp_path, requests, seconds):
    stuck, resting = FakeNode(tmp_path / "a", hangs=True), FakeNode(tmp_path / "b", 2)
    supervisor, running = supervising(stuck, resting)
    await asyncio.sleep(1)
    began = asyncio.get_running_loop().time()
    for _ in range(requests):
        supervisor.request_stop()
    assert await running == 1
    assert asyncio.get_running_loop().time() - began == pytest.approx(seconds)
    assert (stuck.signals, len(resting.starts)) == ([signal.SIGTERM, signal.SIGKILL], 1)


@simulated
async def test_only_a_node_that_hangs_is_killed(tmp_path, caplog):
    hung, *spared = nodes = [FakeNode(tmp_path / name) for name in "abcd"]
    starved, paging, healthy = spared
    pages = count()
    starved.activity, paging.activity = lambda: (True, 0), lambda: (False, next(pages))
    supervisor, running = supervising(*nodes)
    await asyncio.sleep(0.5)
    for node in (hung, starved, paging):
        node.stdout.feed_data(SERVING)
    for _ in range(10):
        healthy.stdout.feed_data(b"x" * 100_000 + b"\n" + SERVING)
        await asyncio.sleep(HUNG_LOOKS - 2)
    assert (hung.signals, hung.child.restarts, len(hung.starts)) == ([DUMP_SIGNAL, signal.SIGKILL], {"hung": 1}, 2)
    assert [record.stacks for record in caplog.records if "hangs" in record.message] == ["File stuck.py"]
    assert [node.signals for node in spared] == [[]] * 3
    supervisor.request_stop()
    assert await running == 0


@pytest.mark.parametrize(
    ("said", "phase", "looks"),
    [
        (b"", "starting", HUNG_START_LOOKS),
        (SERVING + STOPPING + STARTING, "starting", HUNG_START_LOOKS),
        (SERVING + STOPPING, "stopping", HUNG_LOOKS),
    ],
)
@simulated
async def test_a_node_that_hangs_while_it_starts_or_stops_is_restarted(tmp_path, caplog, said, phase, looks):
    node = FakeNode(tmp_path / "a")
    supervisor, running = supervising(node)
    await asyncio.sleep(0.5)
    node.stdout.feed_data(said)
    await asyncio.sleep(looks - 1)
    assert node.signals == []
    await asyncio.sleep(5)
    assert (node.signals, node.child.restarts, len(node.starts)) == ([DUMP_SIGNAL, signal.SIGKILL], {"hung": 1}, 2)
    assert f"killing a: it hangs while {phase}" in caplog.text
    supervisor.request_stop()
    assert await running == 0


@simulated
async def test_a_slow_start_continues(tmp_path):
    replaying, migrating, joining = nodes = [FakeNode(tmp_path / name) for name in "abc"]
    looks = count()
    replaying.activity, migrating.activity = lambda: (True, 0), lambda: (False, next(looks) // (HUNG_START_LOOKS - 2))
    supervisor, running = supervising(*nodes)
    for _ in range(5):
        await asyncio.sleep(HUNG_START_LOOKS - 2)
        joining.stdout.feed_data(STARTING)
    assert [(node.signals, node.child.serves) for node in nodes] == [([], False)] * 3
    supervisor.request_stop()
    assert await running == 0


async def test_a_pause_of_the_machine_does_not_kill_the_node(tmp_path, monkeypatch):
    node, loop = FakeNode(tmp_path / "a"), asyncio.get_running_loop()
    supervisor, running = supervising(node)
    await until(lambda: node.starts)
    node.stdout.feed_data(SERVING)
    await until(lambda: node.child.serves and node.child.silent_looks)
    before, now = node.child.silent_looks, loop.time
    monkeypatch.setattr(loop, "time", lambda: now() + 3_600)
    await until(lambda: node.child.silent_looks > before)
    assert node.child.silent_looks < HUNG_LOOKS and node.signals == []
    supervisor.request_stop()
    assert await running == 0


@pytest.mark.parametrize("ends", [False, True])
@simulated
async def test_a_node_that_cannot_be_killed(tmp_path, caplog, ends):
    stuck = FakeNode(tmp_path / "a")
    stuck.unkillable = True
    supervisor, running = supervising(stuck)
    await asyncio.sleep(0.5)
    stuck.stdout.feed_data(SERVING)
    await asyncio.sleep(600)
    assert len(stuck.starts) == 1 and "a cannot be killed" in caplog.text
    if ends:
        stuck.unkillable = False
        stuck.exit(-signal.SIGKILL)
        await asyncio.sleep(1)
        assert len(stuck.starts) == 2
    supervisor.request_stop()
    assert await asyncio.wait_for(running, 30) == (0 if ends else 1)


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_a_process_that_runs_is_seen_to():
    assert activity(os.getpid())[0]


def test_too_many_processes_for_the_machine_are_warned_about():
    assert size_warnings(4, GIB, cores=4, memory_bytes=4 * GIB) == []
    cores, memory = size_warnings(8, GIB, cores=4, memory_bytes=4 * GIB)
    assert "4 cores" in cores
    assert "8192 MiB" in memory


class RealHosts:
    def __init__(self, folder):
        self.folder, self.ports, self.processes = folder, {}, {}
        while len(self.ports) < 3:
            port = two_free_ports()
            if all(abs(port - other) > 1 for other in self.ports.values()):
                self.ports["abc"[len(self.ports)]] = port
        self.endpoints = [f"http://127.0.0.1:{port}" for port in self.ports.values()]
        (folder / "secret").write_text("s" * 32)

    def start(self, name, processes=2):
        founders = ",".join(f"{one}=127.0.0.1:{port}" for one, port in self.ports.items())
        flags = ["--name", name, "--data", name, "--listen", f"127.0.0.1:{self.ports[name]}", "--gossip-ms", "200"]
        flags += ["--initial-cluster", founders, "--cluster-secret-file", "secret", "--reserve-bytes", "0"]
        with (self.folder / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen(
                [sys.executable, "-m", "kvstore.cli", "serve", *flags],
                cwd=self.folder,
                stderr=log,
                env=environment(os.environ) | {"KVSTORE_PROCESSES": str(processes)},
                preexec_fn=tie_to_parent(),
            )

    def pids(self, name):
        """The nodes that have their directories open."""
        return host_directory.in_use(self.folder / name)

    def log(self, name):
        return (self.folder / f"{name}.log").read_text()

    async def exit_code(self, name):
        return await asyncio.to_thread(self.processes[name].wait, 60)

    async def ctl(self, *arguments):
        """Repeats the command until it succeeds, since the placement driver may be failing over."""
        deadline = time.monotonic() + 60
        while True:
            run = Kvctl(",".join(self.endpoints))
            result = await asyncio.to_thread(run, *arguments, "-o", "json", exit_code=None)
            if result.exit_code == 0:
                return json.loads(result.stdout)
            assert time.monotonic() < deadline, result.stderr
            await asyncio.sleep(0.2)


@pytest.fixture
def hosts(tmp_path):
    hosts = RealHosts(tmp_path)
    yield hosts
    for process in hosts.processes.values():
        process.kill()
        process.wait()


@pytest.mark.slow
async def test_three_hosts_keep_writing_through_a_dead_node_a_dead_host_and_a_drain(hosts, tmp_path):
    async def served(name, times):
        await until(lambda: hosts.log(name).count("serve: serving") >= times, seconds=90)

    hosts.start("a", processes=1)
    hosts.start("b")
    hosts.start("c")
    await served("a", 1)
    async with Client(hosts.endpoints, timeout=30) as kv, Load(kv, pause=0.1) as load:
        await load.accepted(time.monotonic(), seconds=60)
        hosts.processes["a"].terminate()
        assert await hosts.exit_code("a") == 0
        hosts.start("a")
        for name, times in (("a", 3), ("b", 2), ("c", 2)):
            await served(name, times)

        os.kill(holder(tmp_path / "b" / "node-1"), signal.SIGKILL)
        await until(lambda: hosts.log("b").count("started b ") == 2)
        hosts.processes["b"].send_signal(signal.SIGHUP)  # one of its nodes is still loading
        await served("b", 3)
        await until(lambda: all(f" {name} serve: cluster secret reloaded" in hosts.log("b") for name in ("b", "b.2")))

        assert (await hosts.ctl("node", "can-stop", "--host", "c"))["nodes"] == ["c", "c.2"]
        hosts.processes["c"].kill()
        await hosts.exit_code("c")
        await until(lambda: not hosts.pids("c"))
        hosts.start("c")
        await load.accepted(time.monotonic(), seconds=60)
        await served("c", 4)

        await hosts.ctl("node", "can-stop", "--host", "b", "--wait-max", "60")
        assert (await hosts.ctl("node", "drain", "--host", "b"))["draining"]

        async def leads_nothing():
            return all(row["leader"] not in (None, "b", "b.2") for row in await hosts.ctl("shards"))

        await until(leads_nothing, seconds=60)
        for row in await hosts.ctl("shards"):
            assert {one["node"][0] for one in row["replicas"] if one["role"] == "voter"} == {"a", "b", "c"}
        assert (await hosts.ctl("node", "remove", "--host", "b"))["nodes"] == ["b", "b.2"]
        assert await hosts.exit_code("b") == 2
        assert hosts.log("b").count("was removed from the cluster: lower --processes") == 2
        await load.accepted(time.monotonic(), seconds=60)
        await load.check()
    for name in "ac":
        hosts.processes[name].terminate()
    assert [await hosts.exit_code(name) for name in "ac"] == [0, 0]
    assert not hosts.pids("a")


HANG_ON_SIGNAL = """
import asyncio, os, signal, sys, time
from kvstore.node.supervisor import supervisor
from kvstore.node import Node
supervisor.HUNG_LOOKS = supervisor.HUNG_START_LOOKS = 5
def deadlock(*_):
    time.sleep(600)
signal.signal(signal.SIGUSR2, deadlock)
async def start(self, start=Node.start):
    if os.path.exists("hang"):
        os.remove("hang")
        deadlock()
    if "a.2" in sys.argv and os.path.exists("wait"):
        os.remove("wait")
        await asyncio.sleep(8)
    await start(self)
Node.start = start
"""


@pytest.mark.slow
async def test_a_real_node_that_hangs_leaves_its_stack_and_is_counted(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(HANG_ON_SIGNAL)
    (tmp_path / "wait").touch()
    port, log = two_free_ports(), tmp_path / "log"
    flags = f"--name a --data a --listen 127.0.0.1:{port} --processes 2 --reserve-bytes 0 --log-format json".split()

    async def exports(*lines):
        def scrape():
            with contextlib.suppress(OSError):
                return get_text(f"http://127.0.0.1:{port}/metrics")

        async def has_them():
            return set(lines) <= set((await asyncio.to_thread(scrape) or "").splitlines())

        await until(has_them, seconds=120)

    with log.open("wb") as output:
        host = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "kvstore.cli", "serve", *flags),
            cwd=tmp_path,
            stderr=output,
            env=environment(os.environ) | {"PYTHONPATH": str(tmp_path)},
            preexec_fn=tie_to_parent(),
        )
    try:
        up, restarts = 'kvstore_host_node_up{child="a.2"} 1.0', 'kvstore_host_restarts_total{child="a.2",reason="hung"}'
        await exports(up, f"{restarts} 0.0")
        (tmp_path / "hang").touch()
        os.kill(holder(tmp_path / "a" / "node-2"), signal.SIGUSR2)
        await exports(up, f"{restarts} 2.0")
    finally:
        host.terminate()
        await host.wait()
    kills = [one for one in map(json.loads, log.read_text().splitlines()) if "stacks" in one]
    assert [one["message"].split()[-1] for one in kills] == ["serving", "starting"]
    assert all(" in deadlock" in one["stacks"] for one in kills)

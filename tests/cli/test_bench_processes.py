"""`kvctl bench --processes`: the shares add up, credentials stay private, and no process or key is left behind."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from collections import Counter

import psutil
import pytest

from kvstore.cli.benchmark.generator import Generator, Setup
from kvstore.cli.benchmark.load import Tally
from kvstore.cli.benchmark.workloads import Kind, key_of
from kvstore.testing.polling import eventually, until

BENCH = [sys.executable, "-c", "from kvstore.cli.main import kvctl; kvctl()", "bench", "--processes=2", "--clients=5"]


def test_merging_equals_counting_in_one_place():
    whole, parts = Tally(), [Tally(begun=10, ended=12), Tally(begun=500, ended=504)]
    for number in range(100):
        for tally in whole, parts[number % 3 == 0]:
            tally.latencies[Kind(number % 2)].record(number**4)
            tally.errors[f"CODE{number % 4}"] += 1
    merged = Tally.merged(parts)
    assert (merged.seconds, merged.errors) == (3, whole.errors)
    for kind, expected in whole.latencies.items():
        assert merged.latencies[kind].__getstate__() == expected.__getstate__()


class Recorder:
    """A client that records what is written, and by how many callers."""

    def __init__(self):
        self.written, self.read, self.callers = [], set(), set()

    async def put(self, key, value):
        self.written.append(key)
        await asyncio.sleep(0)

    async def get(self, key):
        self.read.add(key)
        self.callers.add(asyncio.current_task())
        await asyncio.sleep(0)


async def test_processes_divide_callers_preloading_and_inserts(monkeypatch):
    async def put_all(client, pairs):
        client.written += [key for key, _ in pairs]

    monkeypatch.setattr("kvstore.cli.benchmark.generator.put_all", put_all)
    numbers = {"clients": 8, "keys": 3_500, "processes": 3, "duration": 1, "warmup": 0, "value_size": 1, "seed": 1}
    setup, clients = Setup(workload="ycsb-d", distribution="latest", **numbers), [Recorder() for _ in range(3)]
    generators = [Generator(client, setup, number) for number, client in enumerate(clients)]

    async def preloaded():
        return sum([await generator.preload() for generator in generators]) == setup.keys

    await until(preloaded)
    keys = [key_of(number) for number in range(setup.keys)]
    assert sorted(key for client in clients for key in client.written) == keys
    for generator in generators:
        await generator.start()
    await until(lambda: all(len(client.written) > 1_200 for client in clients))
    for generator in generators:
        await generator.stop()
    assert [len(client.callers) for client in clients] == [2, 3, 3]
    assert set(Counter(key for client in clients for key in client.written).values()) == {1}
    assert all(client.read <= {*keys, *client.written} for client in clients)


def test_wrong_usage(ctl):
    assert "cannot exceed --clients" in ctl("bench", "--processes=3", "--clients=2", exit_code=2).stderr
    assert "must be a regular file" in ctl("bench", "--processes=2", "--ca-file=/dev/stdin", exit_code=2).stderr


@pytest.mark.slow
def test_the_report_covers_all_processes(ctl):
    arguments = "bench", "--processes=2", "--clients=5", "--keys=301", "--duration=0.3", "--warmup=0"
    report = ctl.json(*arguments, "--keep")
    assert (report["processes"], report["clients"], report["errors"]) == (2, 5, 0)
    assert report["operations"] == sum(part["operations"] for part in report["by_operation"].values())
    assert len(ctl.json("scan", "--limit=1000")["items"]) == 301


def running(process):
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() != psutil.STATUS_ZOMBIE
    return False


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "code", "message"),
    [
        (lambda parent, _: os.killpg(parent.pid, signal.SIGINT), 130, "INTERRUPTED"),
        (lambda _, child: child.kill(), 5, "was killed by signal 9"),
        (lambda parent, _: parent.kill(), -signal.SIGKILL, None),
    ],
    ids=["Ctrl-C", "killed child", "killed parent"],
)
def test_no_process_is_left(ctl, fault, code, message):
    command = [*BENCH, "--workload=put", "--keys=50", "--duration=600", "--endpoints", ctl.endpoints]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, process_group=0
    ) as parent:
        try:
            eventually(lambda: ctl.json("scan")["items"])
            children = psutil.Process(parent.pid).children()
            assert len(children) == 2
            fault(parent, children[1])
            output, errors = parent.communicate(timeout=60)
            eventually(lambda: not any(map(running, children)))
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(parent.pid, signal.SIGKILL)
    assert (parent.returncode, output) == (code, "")
    if message:
        assert [message in line for line in errors.splitlines()] == [True]
        assert ctl.json("scan")["items"] == []
    else:
        assert errors == ""

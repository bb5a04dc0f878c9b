"""The memory budget comes from a setting, or else from the cgroup and the machine, and is divided among processes."""

import asyncio
import os
import platform
import subprocess
import sys
from types import SimpleNamespace

import pytest

from jepsen.sim.loop import simulated
from kvstore.base.errors import StartRefused
from kvstore.base.limits import GIB, MIB
from kvstore.cli.server import host_memory
from kvstore.cli.server.host_memory import available_bytes
from kvstore.cli.server.settings import resolve
from kvstore.cli.sizes import parse_size
from kvstore.client import Put
from kvstore.node.supervisor.host_plan import plan_host
from kvstore.server.config.node import NodeConfig
from kvstore.system import allocator
from kvstore.testing.process_cluster import ProcessCluster


def settings(variables=None, config_file=None, **flags):
    return resolve(flags={"name": "a", "data": "/d"} | flags, variables=variables or {}, config_file=config_file)


@pytest.mark.parametrize(
    ("text", "size"),
    [("1GiB", GIB), ("1Gi", GIB), ("1.5 gib", 1_536 * MIB), ("512MB", 512e6), ("2G", 2e9), ("7", 7), (GIB, GIB)],
)
def test_sizes(text, size):
    assert parse_size(text) == size


@pytest.mark.parametrize("text", ["", "GiB", "-1GiB", "1e9", "1iB", "50%", "1GiBs", True, "9" * 5_000, [1]])
def test_other_text_is_refused(text):
    with pytest.raises(StartRefused, match=r"--memory: .* is not a size"):
        settings(memory=text)


def test_each_source_sets_the_budget(tmp_path):
    (file := tmp_path / "node.toml").write_text('memory = "1GiB"')
    assert settings(config_file=file).config.memory_bytes == GIB
    assert settings({"KVSTORE_MEMORY": "2GiB"}, file).config.memory_bytes == 2 * GIB
    assert settings({"KVSTORE_MEMORY": "2GiB"}, file, memory="16GiB").config.memory_bytes == 16 * GIB


def test_processes_divide_the_budget_once(tmp_path):
    whole = settings(data=str(tmp_path), memory="1GiB", processes=4)
    host = plan_host(whole.config, whole.processes, whole.values)
    assert [settings(**host.values(place)).config.memory_bytes for place in range(4)] == [256 * MIB] * 4


def test_a_budget_below_the_minimum_is_refused(tmp_path):
    with pytest.raises(StartRefused, match="leaves each node 204 MiB, but a node needs 256 MiB"):
        settings(memory="1GiB", processes=5)
    with pytest.raises(StartRefused, match="at least 256 MiB"):
        NodeConfig(name="a", data=tmp_path, memory_bytes=256 * MIB - 1)


@pytest.mark.parametrize(
    ("available", "processes", "budget", "warnings"),
    [(3 * GIB, 2, 1_536 * MIB, 0), (64 * GIB, 2, 4 * GIB, 0), (300 * MIB, 2, 256 * MIB, 1)],
)
def test_a_derived_budget_never_refuses_a_start(monkeypatch, available, processes, budget, warnings):
    monkeypatch.setattr(host_memory, "available_bytes", lambda: available)
    found = settings(processes=processes)
    assert (found.config.memory_bytes, len(found.warnings)) == (budget, warnings)


@pytest.mark.parametrize(
    ("groups", "files", "expected"),
    [
        (None, {}, 4 * GIB),
        ("0::/", {"memory.max": "max"}, 4 * GIB),
        ("0::/", {"memory.max": GIB}, 768 * MIB),
        ("0::/", {"memory.max": 64 * GIB}, 4 * GIB),
        ("0::/a/b", {"a/b/memory.max": 2 * GIB, "a/memory.max": GIB, "c/memory.max": MIB}, 768 * MIB),
        ("0::/a", {"a/memory.max": "max", "a/memory.high": 2 * GIB}, 1_536 * MIB),
        ("3:cpu:/b\n2:memory:/a\n0::/", {"memory/a/memory.limit_in_bytes": GIB}, 768 * MIB),
        ("2:memory:/docker/unseen", {"memory/memory.limit_in_bytes": GIB}, 768 * MIB),
        ("2:memory:/", {"memory/memory.limit_in_bytes": 2**63 - 4_096}, 4 * GIB),
    ],
)
def test_the_lowest_limit_counts(tmp_path, monkeypatch, groups, files, expected):
    monkeypatch.setattr(os, "sysconf", {"SC_PAGE_SIZE": 4_096, "SC_PHYS_PAGES": 8 * GIB // 4_096}.get)
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (files | ({"proc/self/cgroup": groups} if groups else {})).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert available_bytes(tmp_path) == expected


@pytest.mark.slow
async def test_a_node_reports_its_budget_and_serves_the_largest_requests_with_the_smallest(tmp_path):
    async with ProcessCluster(tmp_path, 1, flags=["--memory=256MiB"]) as cluster, cluster.client(timeout=60) as kv:
        value = os.urandom(MIB)
        for first in range(0, 15, 3):
            await kv.batch([Put(0, b"%d" % number, value) for number in range(first, first + 3)])
        assert await kv.get_many([b"%d" % number for number in range(15)]) == [value] * 15
        memory = (await cluster.ask("n1", "GET", "/v1/status"))["memory"]
        assert 15 * MIB < memory["used_bytes"] < memory["budget_bytes"] == 256 * MIB
        assert {pool["shed"] for pool in memory["pools"].values()} == {0}
        assert b'kvstore_pool_bytes{kind="size",pool="renewals"}' in await cluster.ask("n1", "GET", "/metrics")


FREES_AFTER_CHECKS = """
import asyncio, sys
from kvstore.cli.server.host_memory import anonymous_bytes
from kvstore.system import allocator

async def main(readings):
    allocator.CHECK_SECONDS = 0
    task = asyncio.create_task(allocator.release_under_pressure(lambda: readings.pop(0), 100))
    while readings:
        await asyncio.sleep(0)
    task.cancel()

asyncio.run(main([int(one) for one in sys.argv[1:]]))
blocks = [b"x" * 1_000_000 for _ in range(50)]
before = anonymous_bytes()
blocks = blocks[9::10]
print(before - anonymous_bytes())
"""


@pytest.mark.medium
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc needs this")
@pytest.mark.parametrize(("percents", "at_once"), [(["75", "50"], False), (["75", "50", "75", "65"], True)])
def test_large_blocks_are_returned_at_once_only_near_the_budget(percents, at_once):
    assert (int(subprocess.check_output([sys.executable, "-c", FREES_AFTER_CHECKS, *percents])) > 30 * MIB) == at_once


FREES_BETWEEN_LIVE_BLOCKS = """
import asyncio, sys
from kvstore.cli.server.host_memory import anonymous_bytes
from kvstore.system import allocator

async def main(budget):
    task = asyncio.create_task(allocator.release_under_pressure(anonymous_bytes, budget))
    await asyncio.sleep(0)
    task.cancel()

allocator.share_one_heap()
blocks = [b"x" * 100_000 for _ in range(1_000)]
blocks = blocks[9::10]
before = anonymous_bytes()
asyncio.run(main(int(float(sys.argv[1]) * before)))
print(before - anonymous_bytes())
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc needs this")
@pytest.mark.parametrize(("budget_factor", "releases"), [(1.1, True), (2, False)])
def test_freed_memory_is_returned_only_near_the_budget(budget_factor, releases):
    released = int(subprocess.check_output([sys.executable, "-c", FREES_BETWEEN_LIVE_BLOCKS, str(budget_factor)]))
    assert (released > 50_000_000) == releases


@simulated
async def test_garbage_is_collected_when_memory_grows_near_the_budget(monkeypatch):
    used, collected = [0], []
    monkeypatch.setattr(allocator, "_glibc", lambda: None)
    monkeypatch.setattr(allocator, "gc", SimpleNamespace(collect=lambda: collected.append(used[0])))
    task = asyncio.create_task(allocator.release_under_pressure(lambda: used[0], 1_000))
    for used[0] in (100, 700, 810, 850, 880, 880, 500, 820):
        await asyncio.sleep(1)
    task.cancel()
    assert collected == [810, 880, 820]

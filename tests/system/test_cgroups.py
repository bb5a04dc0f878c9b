"""The limits in force are found wherever the hierarchy is mounted, and whichever part of it is visible."""

import math
import os

import pytest

from kvstore.system import cgroups

NONE = 2**63 - 4_096
V1 = "36 27 0:32 {} {} rw,relatime shared:9 - cgroup cgroup rw,{}".format
V2 = "36 27 0:32 {} {} rw - cgroup2 cgroup2 rw,nsdelegate".format
STAT = "cache 0\nhierarchical_memory_limit {}\nhierarchical_memsw_limit 1".format


def machine(root, groups, mounts, files):
    for name, text in {"proc/self/cgroup": groups, "proc/self/mountinfo": "\n".join(mounts), **files}.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")
    return root


@pytest.mark.parametrize(
    ("groups", "mounts", "files", "expected"),
    [
        ("4:memory:/a/b", [], {"sys/fs/cgroup/memory/memory.stat": STAT(7)}, 7),
        ("4:memory:/", [V1("/", "/m", "memory")], {"m/memory.limit_in_bytes": NONE, "m/memory.stat": STAT(7)}, 7),
        ("4:memory:/", [V1("/../..", "/m", "memory")], {"m/memory.limit_in_bytes": 7}, 7),
        (
            "4:cpu,memory:/a/b",
            [V1("/a", "/m", "cpu,memory")],
            {"m/b/memory.stat": STAT(7), "m/a/memory.max": 1},
            7,
        ),
        ("4:memory:/a", [V1("/", "/c", "cpu"), V2("/", "/u")], {"c/a/memory.max": 1, "u/a/memory.max": 1}, math.inf),
        ("0::/a b/c", [V2(r"/a\040b", r"/m\040n")], {"m n/c/memory.max": 7, "m n/memory.max": 9}, 7),
        ("1:cpu:/\n0::/a/b", [V2("/", "/unified")], {"unified/a/b/memory.max": "max", "unified/a/memory.max": 7}, 7),
        ("0::/../a", [V2("/", "/m/n")], {"m/n/memory.max": 1, "m/a/memory.max": 1}, math.inf),
        ("garbage", ["garbage"], {}, math.inf),
    ],
)
def test_memory(tmp_path, groups, mounts, files, expected):
    assert cgroups.memory_limit(machine(tmp_path, groups, mounts, files)) == expected


@pytest.mark.parametrize(
    ("groups", "files", "expected"),
    [
        ("0::/", {"u/cpu.max": "max 100000"}, 8),
        ("0::/", {"u/cpu.max": "1600000 100000"}, 8),
        ("0::/a/b", {"u/a/b/cpu.max": "400000 100000", "u/a/cpu.max": "150000 100000"}, 2),
        ("2:cpu,cpuacct:/a", {"c/a/cpu.cfs_quota_us": -1, "c/a/cpu.cfs_period_us": 100_000}, 8),
        ("2:cpu,cpuacct:/a", {"c/cpu.cfs_quota_us": 5_000, "c/cpu.cfs_period_us": 100_000}, 1),
    ],
)
def test_cores(tmp_path, monkeypatch, groups, files, expected):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(8)))
    assert cgroups.cores(machine(tmp_path, groups, [V1("/", "/c", "cpu,cpuacct"), V2("/", "/u")], files)) == expected


def test_a_system_without_cgroups_or_affinity(tmp_path, monkeypatch):
    monkeypatch.delattr(os, "sched_getaffinity")
    assert (cgroups.cores(tmp_path), cgroups.memory_limit(tmp_path)) == (os.cpu_count(), math.inf)

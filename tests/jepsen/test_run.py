"""A short run on real processes gives a verdict, records what happened, and reports failures."""

import asyncio
import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner

from jepsen.commands import run as run_command
from jepsen.real import namespaces
from jepsen.real.cluster import Cluster
from jepsen.real.nemeses import NEMESES
from jepsen.real.switch import Switch
from jepsen.workloads import WORKLOADS

RUN_SECONDS_MAX = 120
LEFT_SECONDS_MAX = 10.0
SHARES = 3
NAMESPACES = pytest.mark.skipif(namespaces.lacking() is not None, reason="there are no network namespaces")


def command(*arguments: str) -> list[str]:
    return [sys.executable, "-m", "jepsen", "run", *arguments]


def run(*arguments: str, seconds: float = RUN_SECONDS_MAX) -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(command(*arguments), capture_output=True, text=True, timeout=seconds, check=False)
    except subprocess.TimeoutExpired as error:
        error.add_note(b"".join(filter(None, (error.stdout, error.stderr))).decode(errors="replace"))
        raise


def summary(text: str) -> dict[str, Any]:
    found: dict[str, Any] = msgspec.json.decode(text.splitlines()[-1])
    return found


@pytest.mark.slow
@pytest.mark.timeout(150)
@pytest.mark.parametrize("share", range(SHARES))
def test_all_workloads_are_valid_under_faults(tmp_path: Path, share: int) -> None:
    """One process runs all clients. With every workload at once, a busy machine leaves some without a single write."""
    workloads = list(WORKLOADS)[share::SHARES]
    done = run(
        "--workload", ",".join(workloads), "--nemesis", "kill,transfer", "--time", "20", "--seed", "3",
        "--faults-at-once", "1", "--clients", "3", "--rate", "10", "--out", str(tmp_path / "out"),
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    said = summary(done.stdout)
    assert said["valid"] is True
    assert said["ops"] > 100
    verdict = msgspec.json.decode((tmp_path / "out" / "verdict.json").read_bytes())
    assert set(verdict["workloads"]) == set(workloads)
    assert sum(verdict["faults"].values()) > 0
    assert verdict["recovery_seconds"] is not None
    index = (tmp_path / "out" / "index.html").read_text()
    for name, workload in verdict["workloads"].items():
        assert f'href="{name}.html"' in index
        assert (tmp_path / "out" / f"{name}.html").exists()
        assert workload["valid"] is True
        assert any(what.endswith(" ok") and count for what, count in workload["operations"].items()), name
        assert (tmp_path / "out" / f"{name}.jsonl").stat().st_size > 0
    assert all((tmp_path / "out" / f"n{number}.log").exists() for number in (1, 2, 3))


@pytest.mark.slow
@pytest.mark.timeout(150)
def test_nothing_is_lost_though_disks_and_clocks_fail(tmp_path: Path) -> None:
    done = run(
        "--workload", "register,append,set", "--nemesis", "disk,clock", "--time", "12", "--seed", "5",
        "--out", str(tmp_path / "out"),
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    verdict = msgspec.json.decode((tmp_path / "out" / "verdict.json").read_bytes())
    assert sum(verdict["faults"].values()) > 0
    assert not (tmp_path / "out" / "data").exists(), "what nobody will look at is removed"
    assert not (tmp_path / "out" / "disks").exists(), "a disk is left mounted"


@pytest.mark.slow
@pytest.mark.timeout(150)
@NAMESPACES
def test_real_packets_are_cut_and_lost_while_shards_split_and_merge(tmp_path: Path) -> None:
    """Each fault is injected once, and the histories of both the client library and REST are valid."""
    nemeses = "partition-one,partition-one-way,lossy,slow,split,merge,vanish"
    done = run(
        "--workload", "register,register-rest", "--nemesis", nemeses, "--first", "split", "--net", "netns",
        "--time", "15", "--seed", "8", "--out", str(tmp_path / "out"),
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    verdict = msgspec.json.decode((tmp_path / "out" / "verdict.json").read_bytes())
    assert not verdict["skipped"]
    assert set(verdict["strikes"]) == set(nemeses.split(","))
    assert len(verdict["never_struck"]) <= 1, "a merge may find no neighbour, where the split was refused"
    assert verdict["workloads"]["register-rest"]["operations"]["cas fail"] > 0


@pytest.mark.slow
@pytest.mark.timeout(330)
def test_a_majority_serves_beside_a_node_that_stays_down(tmp_path: Path) -> None:
    done = run(
        "--nemesis", "none", "--time", "2", "--permanent", "kill,pause,partition-one", "--seed", "2", "--secure",
        "--out", str(tmp_path / "out"), seconds=300,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    verdict = msgspec.json.decode((tmp_path / "out" / "verdict.json").read_bytes())
    assert "--permanent kill,pause,partition-one" in verdict["command"]
    assert max(one["seconds"] for one in verdict["strikes"].values()) >= 40
    assert verdict["workloads"]["progress"]["served"] >= 3
    assert verdict["workloads"]["progress"]["workload_changes"] > 0
    assert (tmp_path / "out" / "progress.html").exists()


@pytest.mark.slow
def test_a_folder_with_an_old_run_is_not_used_again(tmp_path: Path) -> None:
    (tmp_path / "register.jsonl").write_text("old")
    done = run("--time", "1", "--out", str(tmp_path))
    assert done.returncode == 2
    assert "is not empty" in done.stderr


@pytest.mark.slow
def test_the_remaining_faults_of_an_earlier_run_are_read_from_its_folder(tmp_path: Path) -> None:
    done = run("--time", "1", "--after", str(tmp_path), "--out", str(tmp_path / "out"))
    assert done.returncode == 2
    assert "does not contain a finished run" in done.stderr
    assert not (tmp_path / "out").exists()
    (tmp_path / "verdict.json").write_bytes(msgspec.json.encode({"never_struck": ["kill", "merge"]}))
    assert run_command._left_by(tmp_path) == ["kill", "merge"]


@pytest.mark.slow
def test_unknown_names_are_reported_with_the_known_ones() -> None:
    done = run("--workload", "registr")
    assert done.returncode == 2
    assert all(name in done.stderr for name in WORKLOADS)
    done = run("--nemesis", "kill,earthquake")
    assert done.returncode == 2
    assert all(name in done.stderr for name in NEMESES)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("number", "net"),
    [
        (signal.SIGINT, "proxy"),
        (signal.SIGKILL, "proxy"),
        pytest.param(signal.SIGTERM, "netns", marks=NAMESPACES),
        pytest.param(signal.SIGKILL, "netns", marks=NAMESPACES),
    ],
)
def test_however_it_is_ended_nothing_is_left(tmp_path: Path, number: signal.Signals, net: str) -> None:
    """No processes, mounts, loop devices or links are left. `disk-full` makes the run create disks."""
    out = tmp_path / "out"
    with subprocess.Popen(
        command("--time", "60", "--nodes", "1", "--nemesis", "disk-full", "--net", net, "--out", str(out)),
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
    ) as process:  # fmt: skip
        assert process.stdout is not None
        lines = []
        for line in process.stdout:
            lines.append(line)
            if "starting workload" in line:
                break
        assert _left_of(out), "there is nothing that could be left"
        process.send_signal(number)
        rest = process.communicate(timeout=RUN_SECONDS_MAX)[0]
    if number == signal.SIGKILL:
        assert process.returncode == -number
    else:
        assert process.returncode == 128 + number, "".join(lines) + rest
        assert "interrupted" in rest
    deadline = time.monotonic() + LEFT_SECONDS_MAX
    while (left := _left_of(out)) and number == signal.SIGKILL and time.monotonic() < deadline:
        time.sleep(0.05)  # the kernel is still cleaning up
    assert not left


def _left_of(folder: Path) -> list[str]:
    mounts = Path("/proc/self/mounts").read_text().splitlines()
    loops = [path.read_text() for path in Path("/sys/block").glob("loop*/loop/backing_file")]
    links = [path.name for path in Path("/sys/class/net").iterdir() if path.name in ("n1", "n2", "n3", "client")]
    return [*_processes_of(folder), *(line for line in (*mounts, *loops) if str(folder) in line), *links]


def test_without_the_right_to_namespaces_it_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1_000)
    done = CliRunner().invoke(run_command.run, ["--net", "netns", "--out", str(tmp_path / "out")])
    assert done.exit_code == 2
    assert "needs root" in done.output
    assert not (tmp_path / "out").exists()


def _processes_of(folder: Path) -> list[str]:
    found = []
    for entry in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            text = entry.read_bytes().replace(b"\0", b" ").decode("utf-8", "replace")
        except OSError:
            continue
        if str(folder) in text:
            found.append(text)
    return found


@pytest.mark.slow
async def test_a_node_that_ends_by_itself_is_reported(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1, network=Switch(random.Random(7))) as cluster:
        assert cluster.crashed() == []
        cluster.nodes["n1"].send(signal.SIGKILL)  # not requested through the cluster
        await cluster.nodes["n1"].ended()
        (reported,) = cluster.crashed()
        assert reported.startswith("n1: ")


@pytest.mark.slow
async def test_a_node_removed_while_it_starts_stays_down(tmp_path: Path) -> None:
    """Guards against a run that fails because a rolling restart starts a node while it is being removed."""
    async with Cluster(tmp_path, 2, network=Switch(random.Random(7))) as cluster:
        await cluster.stop("n2")
        starts = asyncio.create_task(cluster.start("n2"))
        await asyncio.sleep(0)
        assert not cluster.nodes["n2"].running
        await cluster.retire("n2")
        await starts
        cluster.forget("n2")
        assert cluster.running == ["n1"]

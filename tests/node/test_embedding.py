"""An in-process cluster leaks no resources and is available as a pytest fixture."""

import asyncio
import gc
import os
import resource
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kvstore.base.errors import StartRefused
from kvstore.node import Node
from kvstore.server.multiraft.lifecycle import Lifecycle
from kvstore.testing import LocalCluster, ThreadedCluster
from kvstore.testing.polling import until
from tests.node.serving import FAST, running, url


def _held() -> set[str]:
    """Return this process's threads, open files and sockets."""
    found = {f"thread {thread.ident} {thread.name}" for thread in threading.enumerate()}
    for number in os.listdir("/proc/self/fd"):
        try:
            target = os.readlink(f"/proc/self/fd/{number}")
        except OSError:
            continue
        if target.startswith(("/", "socket:")):
            found.add(target)
    return found


async def _nothing_left(before: set[str], folders: set[str]) -> None:
    async with asyncio.timeout(5):
        while {task for task in asyncio.all_tasks() if task is not asyncio.current_task()}:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    gc.collect()
    left = {one for one in _held() - before if " asyncio_" not in one and " uvloop_" not in one}  # the loop's executor
    assert not left
    assert set(os.listdir(tempfile.gettempdir())) & {name for name in folders if name.startswith("kvstore-")} == set()


def _folders() -> set[str]:
    return {name for name in os.listdir(tempfile.gettempdir()) if name.startswith("kvstore-")}


@pytest.mark.parametrize("nodes", [1, 3])
async def test_nothing_is_left_behind(nodes: int) -> None:
    before, own = _held(), ""
    async with LocalCluster(nodes=nodes, **FAST) as cluster, cluster.client() as kv:
        await kv.put(b"k", b"v")
        own = cluster.folder.name
        if nodes == 3:
            await cluster.kill("n3")
            await kv.get(b"k")
    await _nothing_left(before, {own} & _folders())


async def test_cluster_that_cannot_start_leaves_nothing_behind(tmp_path: Path) -> None:
    """One node refuses to start, and the others, which are waiting for it, are stopped."""
    async with LocalCluster(nodes=1, data=tmp_path, **FAST):
        pass
    (tmp_path / "n1").rename(tmp_path / "n2")
    before = _held()
    with pytest.raises(StartRefused, match="belongs to node n1, not n2"):
        async with LocalCluster(nodes=3, data=tmp_path, **FAST):
            pytest.fail("it started")
    await _nothing_left(before, set())


async def test_cancelled_start_leaves_nothing_behind() -> None:
    """Simulates Ctrl-C while the initial nodes wait for each other."""
    before = _held()

    async def enter() -> None:
        async with LocalCluster(nodes=3, **FAST):
            await asyncio.sleep(60)

    for seconds in (0.01, 0.05, 0.2, 0.6):
        entering = asyncio.ensure_future(enter())
        await asyncio.sleep(seconds)
        entering.cancel()
        with pytest.raises(asyncio.CancelledError):
            await entering
    await _nothing_left(before, set())


async def test_a_cancelled_start_closes_no_socket_of_a_running_node(monkeypatch):
    """The loop would go on watching the descriptor, and uvloop aborts the process once a connection reuses it."""
    start, kill, descriptors = Node.start, Node.kill, []

    async def start_or_stall(node):
        await start(node)
        if node.name != "n1":
            try:
                await asyncio.Event().wait()
            finally:
                await kill(node)

    async def note_and_kill(node):
        descriptors.append(node._datagrams.fileno())
        await kill(node)

    monkeypatch.setattr(Node, "start", start_or_stall)
    monkeypatch.setattr(Node, "kill", note_and_kill)
    cluster = LocalCluster(nodes=3, **FAST)
    entering = asyncio.ensure_future(cluster.__aenter__())
    await until(lambda: cluster.nodes)
    entering.cancel()
    with pytest.raises(asyncio.CancelledError):
        await entering
    assert len(descriptors) == 1 and descriptors[0] >= 0


async def test_the_disk_answers_a_start_that_was_cancelled(monkeypatch: pytest.MonkeyPatch) -> None:
    """The start is cancelled while the first shards are being written. The late callback must be harmless."""
    answers: list[Callable[[], None]] = []

    def found(*_: object, done: Callable[[], None]) -> None:
        answers.append(done)
        starting.cancel()

    monkeypatch.setattr(Lifecycle, "found", found)
    starting = asyncio.ensure_future(LocalCluster(nodes=1, **FAST).__aenter__())
    with pytest.raises(asyncio.CancelledError):
        await starting
    for answer in answers:
        answer()
    assert answers


async def test_given_folder_is_kept_and_used_again(tmp_path: Path) -> None:
    for value in (None, b"v"):
        async with LocalCluster(nodes=1, data=tmp_path, **FAST) as cluster, cluster.client() as kv:
            assert await kv.get(b"k") == value
            await kv.put(b"k", b"v")
    assert (tmp_path / "n1").is_dir()


def test_fixture_comes_with_the_package(tmp_path: Path) -> None:
    """Runs a user's test file outside the project, with no conftest and no import of the plugin."""
    (tmp_path / "test_user.py").write_text(
        "import pytest\n"
        "@pytest.mark.asyncio\n"
        "async def test_store(kvstore_cluster):\n"
        "    async with kvstore_cluster.client() as kv:\n"
        "        await kv.put(b'k', b'v')\n"
        "        await kvstore_cluster.kill(await kvstore_cluster.leader())\n"
        "        assert await kv.get(b'k') == b'v'\n"
        "def test_synchronous(kvstore_cluster):\n"
        "    kv = kvstore_cluster.sync_client(timeout=30)\n"
        "    kv.put(b'k', b'v')\n"
        "    kvstore_cluster.kill(kvstore_cluster.leader())\n"
        "    assert (len(kvstore_cluster.nodes), kv.get(b'k')) == (2, b'v')\n"
    )
    (tmp_path / "pytest.ini").write_text("[pytest]\nasyncio_default_fixture_loop_scope = function\n")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-W", "error", "-p", "no:cacheprovider", str(tmp_path)],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "2 passed" in done.stdout


async def test_process_settings_are_restored_when_the_last_node_stops() -> None:
    marker = []

    def settings() -> tuple[object, ...]:
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        # The number of frozen objects falls whenever one is freed, so a marker shows whether more were frozen.
        frozen = gc.get_freeze_count() > 0, not any(one is marker for one in gc.get_objects())
        return sys.getswitchinterval(), gc.get_threshold(), frozen, list(gc.callbacks), limit

    before = settings()
    with ThreadedCluster(nodes=1, **FAST) as first:
        async with LocalCluster(nodes=1, **FAST):
            await first.stop("n1")
            assert sys.getswitchinterval() == pytest.approx(0.0002)
        assert settings() == before


def test_a_threaded_cluster_that_cannot_start_leaves_nothing() -> None:
    before = _held()
    with pytest.raises(StartRefused, match="not a single string"), ThreadedCluster(nodes=1, cluster_secrets=b"ab"):
        pass
    assert _held() <= before


# -- cluster secret


async def test_cluster_with_a_secret_works_and_grows() -> None:
    async with running(nodes=1, cluster_secrets=(b"s" * 32,)) as (cluster, http):
        await cluster.add("n2")

        async def grown() -> bool:
            rows = [row for row in cluster.nodes["n1"].admin.shards() if row["id"] == 2]
            return len([one for one in rows[0]["replicas"] if one["role"] == "voter"]) == 2

        await cluster.until(grown)
        async with http.put(url(cluster, "n2", "/v1/kv/default/k"), data=b"v") as response:
            assert response.status == 200


@pytest.mark.parametrize("secrets", [(), (b"t" * 32,)])
async def test_other_secret_is_refused_and_named_on_both_sides(
    secrets: tuple[bytes, ...], caplog: pytest.LogCaptureFixture
) -> None:
    settings: dict[str, Any] = {"cluster_secrets": (b"s" * 32,), "start_timeout_ms": 1_500}
    async with LocalCluster(nodes=1, **FAST, **settings) as cluster:
        cluster._settings["cluster_secrets"] = secrets
        with pytest.raises(StartRefused, match="cluster secret"):
            await cluster.add("n2")
        reported = [record.getMessage() for record in caplog.records if "rejected a peer" in record.getMessage()]
        assert len(reported) == 1
        assert "cluster secret" in reported[0]
        assert [row["name"] for row in await cluster.nodes["n1"].admin.members()] == ["n1"]

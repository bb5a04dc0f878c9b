"""The client across forks, copies, threads, event loops and interpreter shutdown, against a real node."""

import asyncio
import copy
import pickle
import random
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Client, Conflict, KVError, SyncClient
from kvstore.client.blocking.loop_thread import LoopThread
from kvstore.testing import ThreadedCluster
from tests.client.hosting import PROGRAMS, python


@pytest.fixture(scope="module")
def endpoint() -> Iterator[str]:
    with ThreadedCluster(nodes=1) as cluster:
        yield cluster.address("n1").replace("127.0.0.1", "localhost")


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "prefork_workers",
        "async_client_after_fork",
        "fork_during_async_call",
        "fork_during_sync_call",
        "fork_with_a_blocking_stream",
        "fork_between_batched_calls",
        "watch_with_signals_and_forks",
        "process_pools",
        "gevent_clients",
        "patched_after_fork",
        "hanging_lookup",
    ],
)
def test_program(name: str, endpoint: str) -> None:
    assert python(PROGRAMS, name, endpoint) == ""


def test_interpreter_shutdown(endpoint: str) -> None:
    assert python(PROGRAMS, "shutdown", endpoint).startswith("atexit True\nthe interpreter is shutting down")


def test_under_gevent_threads_end_before_the_interpreter(endpoint: str) -> None:
    assert python(PROGRAMS, "gevent_shutdown", endpoint) == "still running: [False]\n"


def test_client_and_plugin_without_posix(endpoint: str, tmp_path: Path) -> None:
    (tmp_path / "test_user.py").write_text(f"""
def test_client(pytestconfig):
    from kvstore.client import SyncClient
    assert pytestconfig.pluginmanager.has_plugin("kvstore")
    with SyncClient({endpoint!r}, timeout=60) as kv:
        kv.put("portable", "1")
        assert kv.get("portable") == b"1"
""")
    program = """
import asyncio, os, sys, time, pytest
sys.modules.update(dict.fromkeys(["uvloop", "lmdb", "fcntl", "resource", "termios", "pwd", "grp", "pytest_asyncio"]))
del os.fork, os.register_at_fork, time.CLOCK_BOOTTIME, time.clock_gettime, time.clock_gettime_ns
sys.exit(pytest.main(["-q", "--disable-plugin-autoload", "-p", "kvstore"]))
"""
    assert "1 passed" in python("-c", program, cwd=tmp_path)


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy, lambda kv: pickle.loads(pickle.dumps(kv))])
async def test_copies_of_a_seeded_client_have_their_own_sessions(
    endpoint: str, duplicate: Callable[[Any], Any]
) -> None:
    original = Client(endpoint, rng=random.Random(1), timeout=60)
    revisions = set()
    for client in (duplicate(original), duplicate(original), original):
        async with client as kv:
            revisions.add(await kv.put("copies", "1"))
    assert len(revisions) == 3


async def test_copies_of_an_open_client(endpoint: str) -> None:
    async with Client(endpoint, timeout=60) as kv, copy.deepcopy(kv) as other:
        await copy.copy(kv).cas("lock", "1", absent=True)
        with pytest.raises(Conflict):
            await other.cas("lock", "2", absent=True)


async def test_another_loop_is_refused_but_can_close(endpoint: str) -> None:
    async with Client(endpoint, timeout=60) as kv:
        with pytest.raises(RuntimeError, match="another event loop"):
            await asyncio.to_thread(asyncio.run, kv.put("loops", "1"))
        assert await kv.get("loops") is None
        await asyncio.to_thread(asyncio.run, kv.close())
        with pytest.raises(RuntimeError, match="not open"):
            await kv.get("loops")


def test_a_client_that_outlives_its_loop(endpoint: str) -> None:
    kv = Client(endpoint, timeout=60)

    async def first() -> None:
        await (await kv.open()).get("a")

    asyncio.run(first())
    with pytest.raises(RuntimeError, match="another event loop"):
        asyncio.run(kv.put("a", "1"))
    asyncio.run(kv.close())


async def test_a_dropped_client_ends_its_tasks(endpoint: str) -> None:
    before = asyncio.all_tasks()
    await (await Client(endpoint, timeout=60).open()).get("a")
    while tasks := asyncio.all_tasks() - before:
        assert not (await asyncio.wait(tasks, timeout=60))[1]


def test_a_dropped_sync_client_ends_its_thread(endpoint: str) -> None:
    before = set(threading.enumerate())
    kv = SyncClient(endpoint, timeout=60)
    kv.get("a")
    (thread,) = [one for one in set(threading.enumerate()) - before if one.name == "kvstore-client"]
    del kv
    thread.join(60)
    assert not thread.is_alive()


def test_close_racing_with_calls_leaves_no_caller_waiting(endpoint: str) -> None:
    def read(kv: SyncClient) -> None:
        while True:
            kv.get("a")

    with ThreadPoolExecutor(4) as pool:
        for _ in range(20):
            with SyncClient(endpoint, timeout=60) as kv:
                readers = [pool.submit(read, kv) for _ in range(4)]
                kv.get("a")
            assert all(isinstance(reader.exception(60), RuntimeError | KVError) for reader in readers)


def test_a_call_from_the_loops_own_thread_is_refused() -> None:
    thread = LoopThread(nullcontext(), "test")

    async def reenter() -> None:
        thread.call(asyncio.sleep(0))

    with pytest.raises(RuntimeError, match="own thread"):
        thread.call(reenter())
    thread.close()

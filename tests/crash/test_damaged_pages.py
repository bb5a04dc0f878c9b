"""A real node repairs a file whose pages are damaged, and a crash or a loop in LMDB does not repeat."""

import asyncio
import signal
import subprocess
import sys

import pytest

from kvstore.storage.file_check import DAMAGED_FILE, check_file
from kvstore.storage.lmdb_pages import PageFile, Tree
from kvstore.storage.suspect_marker import SuspectMarker
from kvstore.testing.polling import until
from kvstore.testing.process_cluster import ProcessCluster
from tests.crash.files import holds

WRITTEN = {b"key-%04d" % number: b"value-%04d" % number * 10 for number in range(1_000)}
FLAGS = ("--flush-interval-ms", "200")


async def fill(cluster):
    async with cluster.client() as kv:
        await kv.put_many(WRITTEN)

    async def flushed():
        statuses = [await cluster.get(name, "/v1/status") for name in cluster.nodes]
        last = WRITTEN[b"key-0999"]
        return all(statuses) and all(holds(node.data / "state", last) for node in cluster.nodes.values())

    await until(flushed)


def zero_pages(node, key):
    """Zero every page that holds the key's record, so that no freed copy can stand in for it."""
    path = node.data / "state" / "data.mdb"
    with PageFile(path) as file:
        meta = file.checked_meta()
        record = next(raw for some in Tree(file, meta).steps(b"d") for stored, raw in some if stored.endswith(key))
    with path.open("r+b") as file:
        content, at = file.read(), -1
        while (at := content.find(record, at + 1)) >= 0:
            file.seek(at - at % meta.page_bytes)
            file.write(bytes(meta.page_bytes))


async def repairs_are(cluster, name, expected):
    async def reached():
        status = await cluster.get(name, "/v1/status")
        return status and [(one["shard"], one["repair"]) for one in status["disk"]["findings"]] == expected

    await until(reached)


@pytest.mark.slow
async def test_the_scrub_repairs_a_running_node_within_its_process(tmp_path):
    async with ProcessCluster(tmp_path, flags=(*FLAGS, "--scrub-seconds", "0.3")) as cluster:
        await fill(cluster)
        node = cluster[await cluster.leader()]
        zero_pages(node, b"key-0500")
        await repairs_are(cluster, node.name, [(0, "rewritten"), (2, "rebuilt")])
        assert node.running

        async def discarded():
            return not (node.data / "state" / DAMAGED_FILE).exists()

        await until(discarded)
        assert (await cluster.ask(node.name, "POST", "/v1/shards/2/check"))["status"] == "consistent"
        assert await node.stop() == 0
        assert check_file(node.data / "state") == []


@pytest.mark.slow
async def test_after_a_crash_the_files_are_checked_and_a_last_copy_is_kept(tmp_path):
    async with ProcessCluster(tmp_path, nodes=1, flags=(*FLAGS, "--scrub-seconds", "0")) as cluster:
        await fill(cluster)
        node = cluster["n1"]
        node.send(signal.SIGABRT)
        # faulthandler can itself crash, because it reads the stacks of running threads.
        assert await node.ended() in (-signal.SIGABRT, -signal.SIGSEGV)
        zero_pages(node, b"key-0500")
        before = (node.data / "state" / "data.mdb").read_bytes()
        await node.start()
        await repairs_are(cluster, "n1", [(0, "rewritten"), (2, "no_copy")])
        assert any("Fatal Python error" in line for line in node.output())
        assert (node.data / "state" / DAMAGED_FILE).read_bytes() == before
        async with cluster.client() as kv:
            assert await kv.get(b"key-0001") == WRITTEN[b"key-0001"]
            await kv.put(b"new", b"1")


@pytest.mark.slow
@pytest.mark.parametrize("health", ["kept", "not written yet"])
async def test_a_restart_after_the_rewrite_does_not_end_the_repair(tmp_path, health):
    async with ProcessCluster(tmp_path, flags=(*FLAGS, "--scrub-seconds", "0")) as cluster:
        await fill(cluster)
        node = cluster["n3"]
        node.send(signal.SIGABRT)
        await node.ended()
        zero_pages(node, b"key-0500")
        await node.start("--scrub-rate", "4096")
        await repairs_are(cluster, "n3", [(0, "checking")])
        await node.kill()
        if health != "kept":
            (node.data / "HEALTH").unlink()
        await node.start()
        await repairs_are(cluster, "n3", [(0, "rewritten"), (2, "rebuilt")])


SPIN = """
import asyncio, os, pathlib, sys
from kvstore.storage.suspect_marker import SuspectMarker
from kvstore.system.crash_guard import CrashGuard

async def main():
    guard = CrashGuard()
    guard.report_to(SuspectMarker(pathlib.Path(sys.argv[1])).descriptor)
    guard.limit(0.2)
    await asyncio.sleep(0.5)  # waiting does not count
    os.write(1, b"alive")
    sum(range(1 << 62))  # holds the GIL, and runs no signal handler

asyncio.run(main())
"""


async def test_a_loop_in_native_code_ends_the_process_and_sets_the_marker(tmp_path):
    done = await asyncio.to_thread(
        subprocess.run, [sys.executable, "-c", SPIN, tmp_path], capture_output=True, timeout=120
    )
    assert (done.returncode, done.stdout) == (-signal.SIGVTALRM, b"alive")
    marker = SuspectMarker(tmp_path)
    marker.close()
    assert marker.is_set and "in main" in marker.crash

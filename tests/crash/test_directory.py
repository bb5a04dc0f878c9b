"""Tests starting a node on a data directory that is wiped, in use, another node's, or not a node's at all.

Uses real processes. Each refusal must be one line on stderr and exit code 2.
"""

import re
import shutil
from pathlib import Path

import pytest

from kvstore.testing.ports import free_port
from kvstore.testing.process_cluster import NodeProcess, ProcessCluster
from tests.crash.leaders import wait_replicated

ALL = ("n1", "n2", "n3")


async def _refusal(node: NodeProcess, *flags: str) -> str:
    """Start the node and return the single error line with which it refuses to run."""
    since = node.output_bytes
    await node.start(*flags)
    assert await node.ended() == 2, node.output(since)
    lines = [line for line in node.output(since) if line.startswith("kvstore: ")]
    assert len(lines) == 1, node.output(since)
    assert "Traceback" not in "".join(node.output(since))
    return lines[0]


@pytest.mark.slow
async def test_wiped_node_joins_as_a_new_one_once_the_old_is_removed(tmp_path: Path) -> None:
    """A wiped node could vote twice in one term, so its name stays reserved until the old member is removed."""
    async with ProcessCluster(tmp_path) as cluster, cluster.client() as kv:
        written = {b"key-%03d" % n: b"v" * 100 for n in range(200)}
        await kv.put_many(written)
        old_id = (await cluster.get("n3", "/v1/status"))["node_id"]
        await cluster.kill("n3")
        shutil.rmtree(cluster["n3"].data)
        refusal = await _refusal(cluster["n3"])
        assert "belongs to another node" in refusal
        assert "kvctl node remove n3" in refusal
        await cluster.remove_member("n1", "n3")
        await cluster.start("n3")
        await cluster.wait_ready()
        await wait_replicated(cluster, *ALL)
        assert (await cluster.get("n3", "/v1/status"))["node_id"] != old_id
        await cluster.kill("n1")  # the quorum now needs the new n3
        await kv.put(b"after", b"1")
        assert {item.key: item.value async for item in kv.scan(prefix=b"key-")} == written


@pytest.mark.slow
async def test_directories_that_are_refused(tmp_path: Path) -> None:
    async with ProcessCluster(tmp_path, nodes=1) as cluster:
        second = NodeProcess("n1", tmp_path, port=free_port(), flags=[])
        refusal = await _refusal(second)
        assert f"is in use by process {cluster['n1'].pid}" in refusal
        await cluster["n1"].stop()

        (tmp_path / "n2").symlink_to(tmp_path / "n1")
        refusal = await _refusal(NodeProcess("n2", tmp_path, port=free_port(), flags=[]))
        assert "belongs to node n1, not n2" in refusal

        (tmp_path / "n3").mkdir()
        (tmp_path / "n3" / "holiday.jpg").touch()
        refusal = await _refusal(NodeProcess("n3", tmp_path, port=free_port(), flags=[]))
        assert "is not a kvstore data directory" in refusal

        format_file = tmp_path / "n1" / "FORMAT"
        sound = format_file.read_text()
        format_file.write_text(re.sub(r"format \d+", "format 999", sound))
        assert "format 999" in await _refusal(second)
        format_file.write_text("")
        await cluster.start("n1")
        await cluster.wait_ready()
        assert format_file.read_text() == sound
        (finding,) = (await cluster.get("n1", "/v1/status"))["disk"]["findings"]
        assert (finding["file"], finding["repair"]) == ("FORMAT", "rewritten")

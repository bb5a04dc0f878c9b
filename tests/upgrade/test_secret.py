"""Upgrades real 0.2 processes whose secret file starts with a comment."""

from pathlib import Path

import pytest

from kvstore.testing.polling import until
from kvstore.testing.process_cluster import ProcessCluster
from tests.node.secrets import COMMENT, SECRET, accepts
from tests.upgrade.clusters import replace_program, risen, status
from tests.upgrade.programs import RELEASE_0_2, program_of


@pytest.mark.slow
async def test_encryption_starts_and_the_comment_expires_after_the_last_node(tmp_path: Path) -> None:
    (file := tmp_path / "secret").write_bytes(COMMENT + b"\n" + SECRET)
    new = {"KVSTORE_CLUSTER_SECRET_FILE": str(file)}
    old = program_of(RELEASE_0_2) | new
    cluster = ProcessCluster(tmp_path)
    for node in cluster.nodes.values():
        node.surroundings = old
    async with cluster:
        for name in ("n1", "n2"):
            await replace_program(cluster, name, new)
        assert (await status(cluster, "n1"))["security"]["gossip"] == "signed"
        assert await accepts(cluster["n1"].address, COMMENT)
        await replace_program(cluster, "n3", new)
        await until(lambda: risen(cluster))
        await replace_program(cluster, "n2", new, kill=True)
        for name, node in cluster.nodes.items():
            assert (await status(cluster, name))["security"]["gossip"] == "encrypted"
            assert await accepts(node.address, SECRET) and not await accepts(node.address, COMMENT)
            for text in ("datagram", SECRET.decode(), COMMENT.decode()):
                assert text not in node.log.read_text()

"""A corrupt data record stops only its replica. The node and its other shard stay up, the other replicas serve, and the
new leader repairs the replica with a snapshot.

Uses real processes. The test waits for a flush, kills the nodes, flips one bit of a known value in state/data.mdb, and
makes the replica read it.
"""

from pathlib import Path

import pytest

from kvstore.base.errors import KVError
from kvstore.client import Client
from kvstore.testing.polling import until
from kvstore.testing.process_cluster import ProcessCluster
from tests.crash.files import flip, holds

MARK = b"a-value-that-is-nowhere-else-in-the-file-0123456789"
ALL = ("n1", "n2", "n3")
FLUSH = ("--flush-interval-ms", "200")


async def _written(cluster: ProcessCluster) -> dict[bytes, bytes]:
    """Write keys, wait until every node has flushed them, and kill all nodes. Return the writes."""
    written = {b"key-%03d" % n: b"v" * 100 for n in range(300)} | {b"marked": MARK}
    async with cluster.client() as kv:
        await kv.put_many(written)
        for name in cluster.nodes:

            async def flushed(name: str = name) -> bool:
                return holds(cluster[name].data / "state", MARK)

            await until(flushed)
    await cluster.kill(*cluster.nodes)
    return written


async def _lead(cluster: ProcessCluster, name: str) -> None:
    await cluster.keep_leaders()

    async def leads() -> bool:
        leader = await cluster.leader()
        if leader != name:
            await cluster.transfer(leader, 2, name)
        return leader == name

    await until(leads)


async def _check(kv: Client, written: dict[bytes, bytes]) -> None:
    found = {item.key: item.value async for item in kv.scan(timeout=15)}
    assert {key: found.get(key) for key in written} == written


@pytest.mark.slow
async def test_replica_with_a_damaged_record_is_replaced_and_healed(tmp_path: Path) -> None:
    async with ProcessCluster(tmp_path, flags=FLUSH) as cluster:
        written = await _written(cluster)
        flip(cluster["n2"].data / "state", MARK)
        await cluster.start(*ALL)
        await cluster.wait_ready()
        since = cluster["n2"].output_bytes
        await _lead(cluster, "n2")
        async with cluster.client() as kv:
            assert await kv.get(b"marked", timeout=15) == MARK  # served by another replica
            assert await cluster.leader() != "n2"
            reported = [line for line in cluster["n2"].output(since) if "damage" in line and "group 2" in line]
            assert any("b'dmarked'" in line or "marked" in line for line in reported), reported
            assert cluster["n2"].running

            async def healed() -> bool:
                row = await cluster.replica("n2")
                other = await cluster.replica("n2", 1)
                assert other is not None
                assert other["role"] != "failed"
                # A damaged replica looks like any follower until its rebuild begins.
                findings = (await cluster.get("n2", "/v1/status"))["disk"]["findings"]
                return row is not None and row["role"] == "follower" and findings[0]["repair"] == "rebuilt"

            await until(healed)
            # The repaired replica can lead again.
            await _lead(cluster, "n2")
            await _check(kv, written)
            assert await cluster.leader() == "n2"
            await cluster.kill("n3")
            await kv.put(b"after", b"1")
            await _check(kv, written)


@pytest.mark.slow
async def test_damage_of_the_only_replica_destroys_nothing_else(tmp_path: Path) -> None:
    """A single node has no copy to repair from: it reports the corruption and keeps its other data."""
    async with ProcessCluster(tmp_path, nodes=1, flags=FLUSH) as cluster:
        written = await _written(cluster)
        flip(cluster["n1"].data / "state", MARK)
        await cluster.start("n1")
        await cluster.wait_ready()
        async with cluster.client() as kv:
            assert await kv.get(b"key-000") == written[b"key-000"]
            with pytest.raises(KVError, match="damaged"):
                await kv.get(b"marked", timeout=1)
            assert await kv.get(b"key-001") == written[b"key-001"]

        async def findings():
            return (await cluster.get("n1", "/v1/status"))["disk"]["findings"]

        await until(findings)  # recorded at the tick after the refusal
        (finding,) = await findings()
        assert "marked" in finding["detail"] and finding["repair"] == "no_copy"
        assert await cluster.get("n1", "/healthz") is not None
        await cluster.kill("n1")
        await cluster.start("n1")
        await cluster.wait_ready()
        async with cluster.client() as kv:
            assert await kv.get(b"key-000") == written[b"key-000"]

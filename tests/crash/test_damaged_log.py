"""A node with a corrupt log record reports it, does not vote with the remaining log, and is repaired by the leader.

Uses real processes. While the node is stopped, one bit is flipped in every copy of a known value in log/. The state is
not flushed between the write and the kill (flushes are at least 5 s apart), so the record is still needed.
"""

import asyncio
import time
from pathlib import Path

import pytest

from kvstore.client import Client
from kvstore.testing.polling import until
from kvstore.testing.process_cluster import ProcessCluster
from tests.crash.files import flip, is_logged, truncate
from tests.crash.leaders import wait_replicated

MARK = b"a-value-that-is-nowhere-else-in-the-file-0123456789"
ALL = ("n1", "n2", "n3")


async def _write(kv: Client, prefix: bytes, *, count: int = 50) -> dict[bytes, bytes]:
    """Write keys sequentially, so that each gets its own log entry."""
    written = {prefix + b"-%03d" % n: prefix * 5 + b"%03d" % n for n in range(count)}
    for key, value in written.items():
        await kv.put(key, value)
    return written


async def _check(kv: Client, written: dict[bytes, bytes]) -> None:
    found = {item.key: item.value async for item in kv.scan()}
    assert {key: found.get(key) for key in written} == written


async def _healed(cluster: ProcessCluster, name: str) -> None:
    async def sound() -> bool:
        rows = [await cluster.replica(name, shard) for shard in (1, 2)]
        return all(row is not None and not row["damaged"] and row["role"] != "failed" for row in rows)

    await until(sound)


def _loss_reports(cluster: ProcessCluster, name: str, since: int) -> list[str]:
    return [line for line in cluster[name].output(since) if "log records after index" in line]


async def _damaged(cluster: ProcessCluster, victim: str) -> dict[bytes, bytes]:
    """Write keys, kill all nodes and corrupt the tail of the victim's log. Return the acknowledged writes."""
    async with cluster.client() as kv:
        written = await _write(kv, b"before")
        await kv.put(b"marked", MARK)
        written |= {b"marked": MARK} | await _write(kv, b"after", count=5)

        # A follower may receive and persist the last entries shortly after they were acknowledged.
        async def has_all() -> bool:
            rows = [await cluster.replica(name) for name in ALL]
            last = next(reversed(written.values()))
            return len({row["last_index"] for row in rows if row}) == 1 and is_logged(
                cluster[victim].data / "log", last
            )

        await until(has_all)
    await cluster.kill(*ALL)
    flip(cluster[victim].data / "log", MARK)
    return written


@pytest.mark.slow
async def test_flipped_byte_in_a_log_is_reported_and_healed(tmp_path: Path) -> None:
    async with ProcessCluster(tmp_path) as cluster:
        written = await _damaged(cluster, "n2")
        since = cluster["n2"].output_bytes
        await cluster.start(*ALL)
        await cluster.wait_ready()
        await _healed(cluster, "n2")
        assert len(_loss_reports(cluster, "n2", since)) == 1
        async with cluster.client() as kv:
            await _check(kv, written)
            # Healed permanently: it is needed for the quorum now, and a restart finds nothing wrong.
            await cluster.kill("n3")
            written |= await _write(kv, b"with-the-healed-one")
            await _check(kv, written)
            since = cluster["n2"].output_bytes
            await cluster.kill("n2")
            await cluster.start("n2")
            await cluster.wait_ready()
            assert not _loss_reports(cluster, "n2", since)
            await _check(kv, written)
            await cluster.start("n3")
            await cluster.wait_ready()


@pytest.mark.slow
async def test_damaged_replica_does_not_vote_before_it_is_healed(tmp_path: Path) -> None:
    """The replica may have acknowledged the entries it lost, so its vote could elect a leader that lacks them."""
    async with ProcessCluster(tmp_path) as cluster:
        written = await _damaged(cluster, "n2")
        await cluster.start("n1", "n2")

        async def both_up() -> bool:
            return None not in (await cluster.get("n1", "/healthz"), await cluster.get("n2", "/healthz"))

        await until(both_up)
        # Twice the maximum election timeout: two healthy replicas would elect a leader in this time.
        deadline = time.monotonic() + 4.0
        while time.monotonic() < deadline:
            row = await cluster.replica("n1")
            assert row is not None
            assert row["role"] != "leader"
            row = await cluster.replica("n2")
            assert row is not None
            assert row["role"] != "leader"
            assert row["damaged"]
            await asyncio.sleep(0.1)
        await cluster.start("n3")
        await cluster.wait_ready()
        await _healed(cluster, "n2")
        async with cluster.client() as kv:
            await _check(kv, written)


@pytest.mark.slow
@pytest.mark.parametrize("part", ["log", "state"])
async def test_node_with_a_cut_file_replaces_itself(tmp_path: Path, part: str) -> None:
    """The file is checked before it is mapped, which avoids SIGBUS. The node lost its votes, so it gets a new id."""
    async with ProcessCluster(tmp_path) as cluster:
        async with cluster.client() as kv:
            written = await _write(kv, b"before", count=400)
        await cluster["n2"].stop()  # flushes, so that both files contain data
        truncate(cluster["n2"].data / part / "data.mdb", 0.0)  # more would allow a repair in place
        await cluster.start("n2")
        await cluster.wait_ready()
        assert len(list(cluster["n2"].data.glob(f"lost-*/{part}/data.mdb"))) == 1, "the lost one is kept"

        async def replaced() -> bool:
            (finding,) = (await cluster.get("n2", "/v1/status"))["disk"]["findings"]
            return (finding["file"], finding["repair"]) == (f"{part}/data.mdb", "replaced")

        await until(replaced, seconds=60)
        async with cluster.client() as kv:
            await wait_replicated(cluster, *ALL)
            await cluster.kill("n3")
            await _check(kv, written)

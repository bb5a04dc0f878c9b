"""Partitions and pauses of an in-process cluster."""

import asyncio
import ssl
from pathlib import Path

import aiohttp
import pytest

from kvstore.client import KVError
from kvstore.testing import LocalCluster
from kvstore.testing.secure import secure_flags


@pytest.mark.slow
async def test_partition_cuts_raft_forwarding_and_gossip() -> None:
    async with (
        LocalCluster(gossip_ms=200) as cluster,
        cluster.client(timeout=30) as kv,
        aiohttp.ClientSession() as http,
    ):
        leader = await cluster.leader()
        lone = next(name for name in cluster.nodes if name != leader)

        async def forwards(value: str = "1", timeout_ms: int = 5_000) -> bool:
            url = f"http://{cluster.address(lone)}/v1/kv/default/k{value}?timeout_ms={timeout_ms}"
            async with http.put(url, data=value) as response:
                return response.ok

        async def suspected() -> bool:
            return lone not in [member.name for member in cluster.nodes[leader].gossip.alive()]

        await cluster.until(forwards)
        await cluster.partition([lone])
        assert not await forwards("2", 200)
        assert await kv.get("k2") is None
        await cluster.until(suspected)
        await cluster.partition("n1", "n2", "n3")
        with pytest.raises(KVError):
            await kv.put("other", "1", timeout=0.1)
        await cluster.heal()
        await cluster.until(forwards)
        for groups in ([], [["n9"]], ["n1", ["n1", "n2"]], [["n1", "n2", "n3"]]):
            with pytest.raises(ValueError, match=r"sides|unknown|more than one"):
                await cluster.partition(*groups)


@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_pause_holds_open_and_new_connections(scheme: str, tmp_path: Path) -> None:
    files = tmp_path / "tls"
    secure_flags(files)
    tls = {"tls_ca": files / "ca.crt", "tls_cert": files / "node.crt", "tls_key": files / "node.key"}
    context = ssl.create_default_context(cafile=files / "ca.crt")
    async with (
        LocalCluster(1, etcd_listen=("127.0.0.1:0",), **(tls if scheme == "https" else {})) as cluster,
        cluster.client(timeout=30) as kv,
        aiohttp.ClientSession() as http,
    ):

        async def get(path: str) -> int:
            async with http.get(f"{scheme}://{path}", ssl=context) as response:
                await response.read()
                return response.status

        paths = [f"{cluster.address('n1')}/healthz", f"{cluster.etcd_address()}/version"]
        await asyncio.gather(kv.incr("n"), *map(get, paths))
        await cluster.pause("n1")
        calls = [asyncio.ensure_future(call) for call in (kv.incr("n"), *map(get, paths * 2))]
        done, _ = await asyncio.wait(calls, timeout=0.15)
        assert not done
        await cluster.heal()
        assert await asyncio.gather(*calls) == [2, 200, 200, 200, 200]
        await cluster.pause("n1")
        await cluster.kill("n1")
        with pytest.raises(ValueError, match="not running"):
            await cluster.pause("n1")
        await cluster.start("n1")
        assert await kv.incr("n") == 3

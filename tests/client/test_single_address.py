"""Real nodes behind one reachable address."""

import asyncio
import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from jepsen.sim.loop import simulated
from kvstore.base.errors import Timeout
from kvstore.client import Client, Overloaded, Unavailable
from kvstore.client.dispatch import dispatcher
from kvstore.client.network.dialling import DIAL_PATIENCE_SECONDS
from kvstore.server.router import relay
from kvstore.server.router.forward import Forwarder
from kvstore.testing import LocalCluster
from kvstore.wire.stream import Mutate
from tests.client.balancer import ENTRY, Balancer
from tests.client.fake_cluster import Cluster
from tests.client.fake_transport import MemoryConnector
from tests.client.hosting import python


async def followers(cluster: LocalCluster) -> list[str]:
    leader = await cluster.leader()
    return [name for name in cluster.nodes if name != leader]


@asynccontextmanager
async def with_bare_node() -> AsyncIterator[tuple[LocalCluster, str]]:
    """A cluster, and a node that has no replica of the data shard and will not get one."""
    async with LocalCluster(nodes=3) as cluster:
        url = f"{cluster.endpoints[0]}/v1/settings"
        async with aiohttp.request("PATCH", url, json={"rebalance": False}) as response:
            assert response.status == 200
        await cluster.add("n4")
        await cluster.wait_ready()
        yield cluster, "n4"


def through(cluster: LocalCluster, names: list[str], *, hang: bool = False) -> Client:
    return Client(ENTRY, connector=Balancer([cluster.address(name) for name in names], hang=hang), timeout=30)


async def test_every_call_through_every_node() -> None:
    """Two of the five nodes have no replica of the shard."""
    async with LocalCluster(nodes=5) as cluster:

        async def use(name: str, hang: bool) -> None:
            key = f"{name}/{hang}"
            async with through(cluster, [name], hang=hang) as kv:
                assert await kv.get(key, max_staleness=5) is None
                await kv.cas(key, "2", revision=await kv.put(key, "1"))
                await kv.batch().put(key + "/large", bytes(1 << 20)).commit()
                assert await kv.get(key) == b"2"
                assert [len(item.value) async for item in kv.scan(prefix=key)] == [1, 1 << 20]
                assert await kv.delete_range(prefix=key) == 2

        await asyncio.gather(*(use(name, hang) for name in cluster.nodes for hang in (False, True)))
        assert any(node.metrics.stream_forwarded for node in cluster.nodes.values())


async def test_lost_answers_and_overload_on_the_hop(monkeypatch: pytest.MonkeyPatch) -> None:
    ask = Forwarder.ask
    losses = iter([True, True])

    async def lossy(self: Forwarder, address: str, frame: Any) -> Any:
        assert not frame.forward
        answer = await ask(self, address, frame)
        if isinstance(frame, Mutate) and next(losses, False):
            raise Timeout
        return answer

    async with with_bare_node() as (cluster, bare), through(cluster, [bare]) as kv:
        monkeypatch.setattr(Forwarder, "ask", lossy)
        await kv.put("a", "1")
        assert list(losses) == []
        assert (await kv.get_record("a")).version == 1
        losses = itertools.repeat(True)
        with pytest.raises(Timeout):  # not "failed": the leader got it
            await kv.put("a", "2", timeout=0.2)
        monkeypatch.setattr(relay, "FRAME_BYTES", 1 << 40)  # no frame fits into the pool
        # A retry that is in flight at the deadline has an unknown outcome, so none may begin.
        monkeypatch.setattr(dispatcher, "backoff_seconds", lambda *_: 60.0)
        with pytest.raises(Overloaded):
            await kv.put("a", "3", timeout=1)


async def test_writes_apply_once_while_the_entry_node_and_the_leader_die() -> None:
    async with LocalCluster(nodes=3) as cluster:
        names = await followers(cluster)
        async with through(cluster, names, hang=True) as kv:
            stop = asyncio.Event()

            async def write(key: str) -> None:
                count = 0
                while not stop.is_set():
                    await kv.put(key, "v")
                    count += 1
                assert (await kv.get_record(key)).version == count

            async with asyncio.TaskGroup() as group:
                for key in "abcd":
                    group.create_task(write(key))
                for victim in (names[0], await cluster.leader()):
                    await kv.put("before", victim)
                    await cluster.kill(victim)
                    await kv.put("after", victim)
                    await cluster.start(victim)
                stop.set()


@simulated
async def test_a_hanging_address_delays_only_the_first_call() -> None:
    cluster = Cluster()
    balancer = Balancer([cluster.nodes["n2"].address], hang=True, network=MemoryConnector(cluster))
    loop = asyncio.get_running_loop()
    async with Client(ENTRY, connector=balancer) as kv:
        await kv.routes()
        cluster.lead(2, "n2")  # the client still believes in n1, so n2's answers look forwarded
        began = loop.time()
        for _ in range(10):
            await kv.put("a", "1")
        assert loop.time() - began < DIAL_PATIENCE_SECONDS + 0.05
        assert [frame.forward for frame in cluster.frames()] == [True] * 10


@simulated
async def test_a_replaced_cluster_asks_for_a_new_client() -> None:
    cluster = Cluster(1)
    node = cluster.nodes["n1"]
    async with Client(node.address, connector=MemoryConnector(cluster)) as kv:
        await kv.put("a", "1")
        node.kill()
        cluster.id, node.up = "d" * 32, True
        for _ in range(2):
            with pytest.raises(Unavailable, match="create a new client"):
                await kv.get("a")


KVCTL = """
import aiohttp, sys
from kvstore.cli.main import kvctl

connect = aiohttp.TCPConnector.connect

async def only_the_endpoint(self, request, *arguments, **options):
    if request.url.host != "localhost":
        raise aiohttp.ClientConnectionError("no route to host")
    return await connect(self, request, *arguments, **options)

aiohttp.TCPConnector.connect = only_the_endpoint
sys.stderr = sys.stdout
kvctl()
"""


async def test_backup_and_restore_through_a_node_without_a_replica(tmp_path: Path) -> None:
    async with with_bare_node() as (cluster, name), cluster.client(timeout=30) as kv:
        await kv.put("a", "1")
        bare = cluster.nodes[name]
        async with aiohttp.request("GET", f"http://{bare.address}/v1/shards/2/backup") as response:
            assert response.status == 404  # forwarding is on request only
        kvctl = ("-c", KVCTL, "--endpoints", bare.address.replace("127.0.0.1", "localhost"))
        await asyncio.to_thread(python, *kvctl, "backup", str(tmp_path / "backup"))
        await kv.delete("a")
        await asyncio.to_thread(python, *kvctl, "restore", str(tmp_path / "backup"))
        assert await kv.get("a") == b"1"

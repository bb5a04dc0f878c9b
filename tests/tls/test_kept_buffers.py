"""Long-lived TLS connections keep their large buffers only while memory is plentiful."""

import asyncio
from contextlib import ExitStack

import aiohttp
import grpc
import pytest

from kvstore.base.limits import MIB
from kvstore.server.resources.pool import Pool
from kvstore.server.resources.tls_buffers import KeptBuffers, TlsBuffers
from kvstore.testing import LocalCluster
from kvstore.testing.polling import eventually, until
from tests.server.api.etcd.clients import GrpcClient
from tests.server.api.etcd.servers import EtcdCluster

VALUE = bytes(500_000)


def make_short(memory):
    memory.anonymous_bytes = lambda: memory.budget
    memory.lasting_tls.pool.total = 0


async def test_the_connections_whose_last_large_message_is_oldest_end_first():
    is_short, closed = [False], []
    buffers = TlsBuffers(Pool(3 * MIB), lambda _: is_short[0])
    kept = [KeptBuffers(buffers, lambda number=number: closed.append(number)) for number in range(5)]
    for number in (0, 1, 2, 3, 0):
        kept[number].on_write(MIB)
    kept[4].on_read(1_000)
    assert (closed, buffers.used) == ([], 6 * MIB)
    is_short[0] = True
    buffers.shed()
    kept[1].on_write(MIB)  # it is still closing
    await asyncio.sleep(0)
    assert (closed, buffers.used) == ([1, 2], 3 * MIB)
    kept[3].on_write(8 * MIB)
    await asyncio.sleep(0)
    assert closed == [1, 2, 0]
    for one in kept:
        one.release()
    assert buffers.used == buffers.pool.used == 0


async def test_clients_whose_streams_end_lose_no_write_and_no_event(pki):
    async with LocalCluster(1, **pki.settings) as cluster:
        node = cluster.nodes["n1"]
        memory = node.multiraft.environment.memory
        async with cluster.client() as writer, cluster.client() as reader, reader.watch(prefix="k") as watch:
            await writer.put("k0", VALUE)
            assert (await anext(watch)).key == b"k0"
            assert (memory.lasting_tls.used > MIB, node.metrics.connections_cut) == (True, 0)
            make_short(memory)
            for number in range(1, 5):
                memory.lasting_tls.shed()
                await writer.put(f"k{number}", VALUE)
                event = await anext(watch)
                assert (event.key, event.version) == (b"k%d" % number, 1)
            assert node.metrics.connections_cut >= 4
        await until(lambda: memory.lasting_tls.used == 0)


async def test_a_rest_watch_ends(pki):
    async with LocalCluster(1, **pki.settings) as cluster, cluster.client() as kv, aiohttp.ClientSession() as http:
        memory = cluster.nodes["n1"].multiraft.environment.memory
        async with http.get(f"https://{cluster.address('n1')}/v1/watch/default", ssl=pki.context()) as response:
            await kv.put("k", VALUE)
            received = b""
            while len(received) < len(VALUE) or not received.endswith(b"\n"):
                received += await response.content.readany()
            make_short(memory)
            await kv.get("k")  # its buffers grow, and the watch's last large message is older
            with pytest.raises(aiohttp.ClientError):
                await asyncio.wait_for(response.read(), 30)


def test_grpc_clients_reconnect(pki):
    credentials = grpc.ssl_channel_credentials(pki.ca.read_bytes())
    with EtcdCluster(1, **pki.settings) as cluster, ExitStack() as exits:
        memory, metrics = cluster.memory("n1"), cluster.nodes["n1"].metrics
        clients = [exits.enter_context(GrpcClient(cluster.etcd_address("n1"), credentials=credentials)) for _ in "ab"]
        clients[0].call("Put", key=b"k", value=VALUE)
        assert memory.lasting_tls.used > 0
        make_short(memory)
        assert clients[1].call("Range", key=b"k").kvs[0].value == VALUE
        eventually(lambda: len(cluster.nodes["n1"].etcd.http2.connections) == 1)
        assert clients[0].call("Range", key=b"k", keys_only=True).count == 1
        assert metrics.etcd_connections_dropped == 1
        exits.close()
        eventually(lambda: memory.lasting_tls.used == 0)

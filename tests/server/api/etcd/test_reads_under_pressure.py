"""Reads through gRPC and the JSON gateway wait for the memory of their responses, and writes are never repeated."""

import base64
import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.base.limits import MIB
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.read_again import only_reads
from kvstore.server.api.etcd.rpc import Method, Status
from kvstore.server.api.etcd.transport import grpc_wire as wire
from kvstore.server.resources import stalled_readers
from kvstore.server.resources.memory import BUDGET_BYTES_MIN
from kvstore.server.resources.pool import Hold
from kvstore.testing.polling import eventually
from tests.server.api.etcd.clients import GatewayClient, GrpcClient, Refused
from tests.server.api.etcd.raw_grpc import Client, server  # noqa: F401
from tests.server.api.etcd.servers import EtcdCluster, wait_serving

VALUE = bytes(1_000_000)
GET = {"request_range": {"key": b"k0"}}
PUT = {"request_put": {"key": b"written"}}
READS = {
    "key": ("Range", {"key": b"k0"}, 1),
    "range": ("Range", {"key": b"k", "range_end": b"l"}, 4),
    "transaction": ("Txn", {"success": [GET]}, 1),
}


@pytest.fixture(scope="module")
def cluster():
    with EtcdCluster(1, memory_bytes=BUDGET_BYTES_MIN) as cluster:
        wait_serving(cluster.etcd_address())
        with GrpcClient(cluster.etcd_address()) as client:
            for number in range(4):
                client.call("Put", key=b"k%d" % number, value=VALUE)
        yield cluster


@contextlib.contextmanager
def share_taken(cluster):
    async def resize(size):
        hold.resize(size)

    hold = Hold(pool := cluster.memory("n1").responses, "etcd")
    cluster._call(resize(pool.total // 2 + 1))
    try:
        yield
    finally:
        cluster._call(resize(0))


def values_in(response):
    if isinstance(response, dict):
        return repr(response).count(base64.b64encode(VALUE).decode())
    return response.SerializeToString().count(VALUE)


@pytest.mark.medium
@pytest.mark.parametrize("kind", [GrpcClient, GatewayClient])
@pytest.mark.parametrize("read", READS)
def test_a_read_waits_without_its_result_while_small_calls_pass(cluster, kind, read):
    memory, (method, fields, values) = cluster.memory("n1"), READS[read]
    address = cluster.etcd_address()
    with kind(address) as client, GrpcClient(address) as other, ThreadPoolExecutor(1) as threads:
        with share_taken(cluster):
            reading = threads.submit(client.call, method, **fields)
            eventually(lambda: memory.reads.awaited_bytes)
            (client if kind is GrpcClient else other).call("Put", key=b"small")
            assert memory.responses.used < memory.responses.total // 2 + len(VALUE) // 2
        assert values_in(reading.result()) == values
    eventually(lambda: memory.responses.used == 0)
    assert (memory.reads.awaited_bytes, memory.responses.shed) == (0, 0)


@pytest.mark.medium
def test_the_deadline_ends_the_wait(cluster):
    with GrpcClient(cluster.etcd_address()) as client, share_taken(cluster):
        with pytest.raises(Refused) as caught:
            client.call("Range", key=b"k0", timeout=0.3)
        assert caught.value.code == Status.DEADLINE_EXCEEDED
        eventually(lambda: cluster.memory("n1").reads.awaited_bytes == 0)


@pytest.mark.medium
@pytest.mark.parametrize("kind", [GrpcClient, GatewayClient])
def test_a_write_with_a_large_result_happens_once(cluster, kind):
    with kind(cluster.etcd_address()) as client, GrpcClient(cluster.etcd_address()) as other:
        other.call("DeleteRange", key=b"written")
        with share_taken(cluster):
            assert values_in(client.call("Txn", success=[PUT, GET])) == 1
        assert other.call("Range", key=b"written").kvs[0].version == 1


@pytest.mark.slow
def test_reads_of_several_times_the_pool_all_succeed(cluster):
    with GrpcClient(cluster.etcd_address()) as client, ThreadPoolExecutor(150) as threads:
        assert all(threads.map(lambda _: client.call("Range", key=b"k0", timeout=120).count, range(150)))


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"success": [GET], "failure": [{"request_txn": {"failure": [GET]}}]}, True),
        ({"success": [GET], "failure": [PUT]}, False),
        ({"success": [{"request_txn": {"failure": [{"request_delete_range": {"key": b"k"}}]}}]}, False),
    ],
)
def test_a_transaction_is_repeated_only_if_no_branch_writes(fields, expected):
    assert only_reads(pb.TxnRequest(**fields)) is expected


def start_reads(node, count):
    node.grpc._methods[b"/read"] = Method("/read", (), pb.RangeRequest, unary=node.large), "read"
    client = Client(node)
    return client, [client.start("/read", wire.encode(pb.RangeRequest(key=b"k"))) for _ in range(count)]


async def served(client, streams):
    await client.until(lambda: all(stream in client.ended for stream in streams))
    assert {client.status(stream) for stream in streams} == {Status.OK}


@pytest.mark.medium
async def test_a_client_that_does_not_read_leaves_room_for_others_and_loses_nothing(server):  # noqa: F811
    server.pool.total = 32 * MIB
    deaf, unread = start_reads(server, 40)
    await deaf.push()
    await served(*start_reads(server, 20))
    assert server.metrics.etcd_connections_dropped == 0
    await served(deaf, unread)


@pytest.mark.medium
async def test_clients_that_do_not_read_are_disconnected_once_others_wait(server, monkeypatch):  # noqa: F811
    monkeypatch.setattr(stalled_readers, "IDLE_SECONDS", 0.1)
    server.pool.total = 16 * MIB
    for _ in range(2):
        await start_reads(server, 4)[0].push()
    await start_reads(server, 1)[0].push()
    await served(*start_reads(server, 1))
    assert server.metrics.etcd_connections_dropped

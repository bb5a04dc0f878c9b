"""However many watchers stop reading, they hold only their keyspace's share, and those that read miss nothing."""

import base64
import contextlib
import http.client
import json
import socket
import time

import pytest

from kvstore.base.limits import STREAM_PROTOCOL
from kvstore.server.resources.memory import BUDGET_BYTES_MIN
from kvstore.testing.polling import eventually
from kvstore.wire.stream import Hello, Watch, encode
from tests.server.api.etcd.clients import GrpcClient
from tests.server.api.etcd.servers import EtcdCluster

STALLED = 70
PUTS = 12  # more than the sockets' buffers take
VALUE = b"v" * 500_000
JSON_WATCH = json.dumps({"create_request": {"key": base64.b64encode(b"k").decode()}}).encode()
FRAMES = encode([Hello(STREAM_PROTOCOL, "stalled"), Watch(1, "etcd", b"k", b"l", credit=1 << 60)])
REQUESTS = {
    "sse": [b"GET /v1/watch/etcd?key=k HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n"],
    "json": [b"POST /v3/watch HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%b" % (len(JSON_WATCH), JSON_WATCH)],
    "stream": [
        b"GET /v1/stream HTTP/1.1\r\nHost: 127.0.0.1\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n\r\n",
        b"\x82%c\0\0\0\0%b" % (0x80 | len(FRAMES), FRAMES),  # masked with zeros
    ],
}


def stall(address, requests):
    host, port = address.rsplit(":", 1)
    one = socket.socket()
    one.settimeout(60)
    one.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    one.connect((host, int(port)))
    for request in requests:
        one.sendall(request)
        assert one.recv(4_096)
    return one


def follow(stack, address, *request):
    connection = stack.enter_context(contextlib.closing(http.client.HTTPConnection(address, timeout=60)))
    connection.request(*request)
    return stack.enter_context(connection.getresponse())


def read_value(response):
    while len(line := response.readline()) < len(VALUE):
        assert line, "a watcher that reads was disconnected"


@pytest.mark.slow
@pytest.mark.parametrize("kind", REQUESTS)
def test_stalled_watchers_make_room(kind):
    with EtcdCluster(1, memory_bytes=BUDGET_BYTES_MIN) as cluster:
        memory, metrics = cluster.memory("n1"), cluster.nodes["n1"].multiraft.environment.metrics
        native, gateway = cluster.endpoints[0].removeprefix("http://"), cluster.etcd_address("n1")
        with GrpcClient(gateway) as etcd, contextlib.ExitStack() as stack:
            etcd.call("Put", key=b"ready")
            readers = [
                follow(stack, native, "GET", "/v1/watch/etcd?key=k"),
                follow(stack, gateway, "POST", "/v3/watch", JSON_WATCH),
            ]
            for _ in range(STALLED):
                stack.enter_context(stall(gateway if kind == "json" else native, REQUESTS[kind]))
            for _ in range(PUTS):
                etcd.call("Put", key=b"k", value=VALUE)
                for reader in readers:
                    read_value(reader)
                assert memory.responses.used <= memory.responses.total
            eventually(lambda: metrics.connections_cut > 0, seconds=10)  # the readers may be ahead of the others
            assert memory.responses.used <= memory.responses.total
        deadline = time.monotonic() + 30
        pools = {name: pool for name, pool in memory.pools.items() if pool is not memory.stored_results}
        while held := {name: pool.used for name, pool in pools.items() if pool.used}:
            assert time.monotonic() < deadline, held
            time.sleep(0.05)

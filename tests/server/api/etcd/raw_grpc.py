"""A gRPC server with scripted methods, and a client that writes its own HTTP/2 frames."""

import asyncio
from collections import defaultdict
from types import SimpleNamespace

import ngh2
import pytest

from kvstore.base.limits import GIB, MIB
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.request_limits import DEFAULT_LIMITS
from kvstore.server.api.etcd.rpc import Method, RpcError, Status
from kvstore.server.api.etcd.traffic import MethodCounts
from kvstore.server.api.etcd.transport import grpc_wire as wire
from kvstore.server.api.etcd.transport import http2
from kvstore.server.api.etcd.transport.grpc_server import GrpcServer
from kvstore.server.metrics import Metrics
from kvstore.server.resources.long_work import LongWork
from kvstore.server.resources.memory import Memory
from kvstore.server.resources.pool import Pool
from kvstore.server.resources.stalled_readers import StalledReaders
from kvstore.server.resources.waiting_reads import WaitingReads
from kvstore.testing.polling import until


def message(size=1):
    return wire.encode(pb.PutRequest(value=b"v" * size))


def compressed(data):
    return b"\1" + len(data).to_bytes(4) + data


def frame(kind, stream, payload):
    return len(payload).to_bytes(3) + bytes((kind, 0)) + stream.to_bytes(4) + payload


class Server:
    def __init__(self):
        self.clients, self.waiting, self.fatal = [], [], []
        self.metrics = Metrics(node="n", process=False)
        self.pool = Pool(GIB)
        slots = SimpleNamespace(release=self.clients.remove, claim_share=lambda *_: True)
        self.reads = WaitingReads(self.pool, StalledReaders(), 4 * MIB)
        self.http2 = http2.Http2Server(self.metrics, self.reads, slots, Memory().lasting_tls)
        unary = {"/echo": self.echo, "/wait": self.wait, "/large": self.large, "/fail": self.fail}
        streaming = {"/chat": self.chat, "/deaf": self.wait, "/flood": self.flood}
        methods = {path: Method(path, (), pb.PutRequest, unary=one) for path, one in unary.items()}
        methods |= {path: Method(path, (), pb.PutRequest, streaming=one) for path, one in streaming.items()}
        work, self.shed = LongWork(), []
        self.call = call = SimpleNamespace(
            keyspace="etcd",
            slices=lambda: work.slices(1),
            shed=lambda: self.shed.append(1),
            counts=MethodCounts(),
            limits=DEFAULT_LIMITS,
        )
        endpoint = SimpleNamespace(methods=methods, call=lambda *_, **__: call)
        self.grpc = GrpcServer(endpoint, self.metrics, self.fatal.append)

    async def echo(self, _, request):
        return request

    async def large(self, *_):
        return pb.PutRequest(value=bytes(MIB))

    def fail(self, *_):
        raise RpcError(Status.NOT_FOUND, "é\r\n100%")

    def wait(self, *_):
        self.waiting.append(asyncio.get_running_loop().create_future())
        return self.waiting[-1]

    async def chat(self, _, stream):
        while (request := await stream.receive()) is not None:
            stream.send(request)
            await stream.drain()

    async def flood(self, _, stream):
        for _ in range(200):
            stream.send(pb.PutRequest(value=bytes(10_000)))
            await stream.drain()


class Client(asyncio.Transport):
    """An HTTP/2 client, and the server's transport to it."""

    def __init__(self, server):
        super().__init__()
        server.clients.append(self)
        self.h2 = ngh2.Connection(ngh2.Role.CLIENT, ngh2.Configuration(peer_max_concurrent_streams=100_000))
        self.h2.initiate_connection()
        self.output, self.events, self.ended = [], [], {}
        self.headers, self.bodies = defaultdict(dict), defaultdict(bytearray)
        self.closed = self.paused = False
        self.protocol = http2.Http2Connection(server.http2, self, server.grpc.accept)
        self.protocol.connection_made(self)

    def write(self, data):
        self.output.append(data)

    def get_write_buffer_size(self):
        return 0

    def is_closing(self):
        return self.closed

    def pause_reading(self):
        self.paused = True

    def resume_reading(self):
        self.paused = False

    def close(self):
        if not self.closed:
            self.closed = True
            asyncio.get_running_loop().call_soon(self.protocol.connection_lost, None)

    def can_write_eof(self):
        return True

    abort = write_eof = close

    def start(self, path, body=message(), *, end=True, authority="h", **metadata):
        headers = {":method": "POST", ":scheme": "http", ":authority": authority, ":path": path}
        headers |= {f"grpc-{name}": value for name, value in metadata.items()}
        stream = self.h2.send_request([(name.encode(), value.encode()) for name, value in headers.items()])
        self.h2.send_data(stream, body, end_stream=end)
        return stream

    async def push(self, data=None):
        """Send, and let the server work, without reading."""
        self.protocol.data_received(self.h2.data_to_send() if data is None else data)
        quiet = 0
        while quiet < 6:
            await asyncio.sleep(0)
            busy = self.paused or self.protocol.decoding.locked() or self.protocol._writer
            quiet = 0 if busy and not self.closed else quiet + 1

    async def settle(self):
        await self.push()
        while self.output:
            self.h2.receive_data(b"".join(self.output))
            self.output.clear()
            for event in self.h2.events():
                self.events.append(type(event))
                match event:
                    case ngh2.ResponseReceived(stream, headers) | ngh2.TrailersReceived(stream, headers):
                        self.headers[stream].update(headers)
                    case ngh2.DataReceived(stream, data):
                        self.bodies[stream] += data
                    case ngh2.StreamClosed(stream, code):
                        self.ended[stream] = code
            await self.push()

    async def until(self, condition):
        async def reached():
            await self.settle()
            return condition()

        await until(reached)

    def status(self, stream):
        return int(self.headers[stream][b"grpc-status"])


@pytest.fixture
async def server(caplog):
    server = Server()
    yield server
    await server.http2.close()
    await server.grpc.close()
    assert (server.pool.used, server.clients, server.fatal) == (0, [], [])
    assert all(one.done() for one in server.waiting)
    assert not [one for one in caplog.get_records("call") if one.levelname == "ERROR"]

"""A watch starts before the writes that follow its request on its connection, and never before that request."""

import asyncio
import socket
from contextlib import ExitStack

import ngh2
import pytest

from kvstore.operations import Put
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd import watch as watch_service
from kvstore.server.api.etcd import write_order
from kvstore.server.api.etcd.transport import grpc_wire as wire
from kvstore.testing.polling import eventually
from tests.server.api.etcd.clients import PATHS, TIMEOUT_SECONDS, GrpcClient


class SlowReads:
    """Holds back the reads that start watches, so that every write overtakes them."""

    def __init__(self, monkeypatch):
        self.held, self.is_open = 0, False
        result = watch_service.WatchStream._result

        async def slow(stream, read, operation):
            self.held += 1
            while not self.is_open:  # noqa: ASYNC110 (another thread opens it)
                await asyncio.sleep(0.002)
            return await result(stream, stream._batcher.read(stream._call, operation), operation)

        monkeypatch.setattr(watch_service.WatchStream, "_result", slow)


@pytest.fixture
def reads(monkeypatch):
    yield (slow := SlowReads(monkeypatch))
    slow.is_open = True


def writes(key, lease):
    exists = {"key": key, "target": "VERSION", "result": "GREATER", "version": 0}
    return {
        "put": ("Put", {"key": key}),
        "leased put": ("Put", {"key": key, "lease": lease}),
        "delete": ("DeleteRange", {"key": key}),
        "range delete": ("DeleteRange", {"key": key, "range_end": key + b"z", "prev_kv": True}),
        "txn": ("Txn", {"compare": [exists], "success": [{"request_put": {"key": key}}]}),
        "txn of puts": ("Txn", {"success": [{"request_put": {"key": key + end}} for end in (b"", b"2")]}),
        "nested txn": ("Txn", {"success": [{"request_txn": {"success": [{"request_put": {"key": key}}]}}]}),
        "revoke": ("LeaseRevoke", {"ID": lease}),
        "lock": ("Lock", {"name": key, "lease": lease}),
    }


@pytest.mark.medium
@pytest.mark.parametrize(("kind", "node"), list(zip(writes(b"", 0), ["n1", "n2", "n3"] * 3, strict=False)))
def test_a_watch_sees_a_write_that_overtakes_its_read(etcd_cluster, etcd, prefix, reads, kind, node):
    lease = etcd.call("LeaseGrant", TTL=600).ID
    method, fields = writes(prefix, lease)[kind]
    with GrpcClient(etcd_cluster.etcd_address(node)) as client, client.stream("Watch") as watch:
        client.call("Put", key=prefix)  # later puts would repeat its context
        before = client.call("Put", key=prefix, lease=lease).header.revision
        watch.send(create_request={"key": prefix, "range_end": prefix + b"z"})
        eventually(lambda: reads.held)
        client.call(method, **fields)  # it is not held back
        reads.is_open = True
        assert watch.receive().header.revision == before
        assert watch.receive().events[0].kv.mod_revision == before + 1


@pytest.mark.medium
def test_a_write_that_changes_nothing_does_not_move_a_watch_into_the_past(etcd, prefix, reads):
    before = etcd.call("Put", key=prefix).header.revision
    with etcd.stream("Watch") as watch:
        watch.send(create_request={"key": prefix})
        eventually(lambda: reads.held)
        etcd.call("DeleteRange", key=prefix + b"absent")
        reads.is_open = True
        assert watch.receive().header.revision == before


def frames(body):
    while body and len(body) >= (size := wire.frame_size(body, 65_536)):
        yield bytes(body[wire.PREFIX_BYTES : size])
        body = body[size:]


class RawConnection:
    def __init__(self, address, stack):
        host, port = address.split(":")
        self.socket = stack.enter_context(socket.create_connection((host, int(port)), TIMEOUT_SECONDS))
        self.h2, self.bodies = ngh2.Connection(ngh2.Role.CLIENT), {}
        self.h2.initiate_connection()
        self.output = b""

    def start(self, method):
        headers = {":method": "POST", ":scheme": "http", ":authority": "h", ":path": PATHS[method]}
        headers["content-type"] = "application/grpc"
        stream = self.h2.send_request([(name.encode(), value.encode()) for name, value in headers.items()])
        self.bodies[stream] = b""
        return stream

    def queue(self, stream, request, *, last=False):
        self.h2.send_data(stream, wire.encode(request), end_stream=last)
        self.output += self.h2.data_to_send()  # now, because the library would reorder the streams

    def responses(self, stream, count):
        while len(found := list(frames(self.bodies[stream]))) < count:
            self.socket.sendall(self.output + self.h2.data_to_send())
            self.output = b""
            self.h2.receive_data(self.socket.recv(65_536))
            for event in self.h2.events():
                if isinstance(event, ngh2.DataReceived):
                    self.bodies[event.stream_id] += event.data
        return found


@pytest.mark.medium
def test_a_new_stream_with_more_requests_than_it_reads_ahead_in_one_packet(etcd_cluster, prefix, reads, monkeypatch):
    monkeypatch.setattr(watch_service, "REQUESTS_MAX", 2)
    with ExitStack() as stack:
        raw = RawConnection(etcd_cluster.etcd_address("n2"), stack)
        watch, puts = raw.start("Watch"), []
        for number in range(10):
            raw.queue(watch, pb.WatchRequest(create_request={"key": prefix + b"%d" % number}))
            puts.append(raw.start("Put"))
            raw.queue(puts[-1], pb.PutRequest(key=prefix + b"%d" % number), last=True)
        revisions = [pb.PutResponse.FromString(raw.responses(one, 1)[0]).header.revision for one in puts]
        reads.is_open = True
        responses = list(map(pb.WatchResponse.FromString, raw.responses(watch, 20)))
        assert [one.header.revision + 1 for one in responses if one.created] == revisions
        assert sorted(event.kv.mod_revision for one in responses for event in one.events) == revisions


async def test_a_watch_waits_only_for_the_writes_that_can_precede_its_revision():
    order, held, loop = write_order.WriteOrder(), [], asyncio.get_running_loop()

    def write():
        future = loop.create_future()
        finish = order.observe_call()(Put(0, b"k", b""), None, future)
        return lambda revision: future.set_result(finish(None, revision))

    arrivals = write_order.WatchArrivals(order, held.append)
    write()  # precedes the request
    arrivals.receive(10)
    slow, fast = write(), write()
    fast(8)
    write()  # began after revision 8
    starting = asyncio.ensure_future(arrivals.start(10, 9, TIMEOUT_SECONDS))
    await asyncio.sleep(0)
    assert not starting.done()
    slow(7)
    assert await asyncio.wait_for(starting, TIMEOUT_SECONDS / 2) == 6
    arrivals.answered(10)
    assert not order.waiting and sum(held) == 0

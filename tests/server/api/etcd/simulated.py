"""The etcd API of simulated nodes."""

import asyncio

import pytest

from kvstore.node.node import Node
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd import watch
from kvstore.server.api.etcd.batcher import Batcher
from kvstore.server.api.etcd.composed import Composed
from kvstore.server.api.etcd.rpc import Call
from kvstore.server.service.authenticator import ANONYMOUS


@pytest.fixture(autouse=True)
def _expose_services(monkeypatch):
    make = Node._make_service
    monkeypatch.setattr(Node, "_make_service", lambda node, *rest: vars(node).setdefault("service", make(node, *rest)))


class Client:
    """Implements `rpc.Stream` for the handler on one node."""

    def __init__(self, world, name, method=None, **options):
        self.node = world.cluster.machines[name].node
        self.leader, self.responses, self.batcher = True, [], Batcher()
        self.requests, self.room = asyncio.Queue(), asyncio.Event()
        self.receive = self.requests.get
        self.has_room, self.drain = self.room.is_set, self.room.wait
        self.room.set()
        self.call = Call(self.node.service, ANONYMOUS, "etcd", header, lambda: self.leader, 7_000, **options)
        self.method = method or watch.methods(self.batcher)[0]
        self.task = asyncio.ensure_future(self.method.streaming(self.call, self))

    def send(self, response):
        composed = isinstance(response, Composed)
        self.responses.append(pb.WatchResponse.FromString(b"".join(response.pieces())) if composed else response)

    async def request(self, **fields):
        self.requests.put_nowait(pb.WatchRequest(**fields))
        await asyncio.sleep(0.1)
        return self.responses[-1]

    async def create(self, key=b"a", range_end=b"z", **fields):
        return await self.request(create_request={"key": key, "range_end": range_end, **fields})

    async def write(self, operation):
        return await self.batcher.write(self.call, operation)

    def revisions(self, watch_id=0):
        """Of the watch's events. Also checks that a client could have resumed after any response: from its last event,
        or without events from its header."""
        found, reported, resume_after = [], 0, 0
        for response in self.responses:
            if response.watch_id in (watch_id, -1) and not response.created:
                new = [event.kv.mod_revision for event in response.events]
                assert reported <= response.header.revision
                assert all(resume_after < revision <= response.header.revision for revision in new)
                found, reported = found + new, response.header.revision
                resume_after = new[-1] if new else reported
        return found


def header(revision):
    return pb.ResponseHeader(revision=revision)


async def create_keyspace(world):
    """Return a function that gives its replicas by node."""
    await world.admin(lambda admin: admin.keyspaces.ensure_etcd("etcd"))
    await asyncio.sleep(4)
    return lambda: {name: one for name, one in world.cluster.replicas() if one.group > 2}

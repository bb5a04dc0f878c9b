"""Reads ranges from a shard without a cluster, and as a stream from a node."""

import asyncio
import random
from types import SimpleNamespace

import grpc

from kvstore.operations.etcd import KeyValue, Ranged
from kvstore.operations.etcd_selection import select
from kvstore.server.api.etcd import errors, ranges
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.rpc import Call
from kvstore.server.resources.long_work import LongWork
from kvstore.server.resources.memory import BUDGET_BYTES_DEFAULT, Memory
from tests.server.api.etcd.clients import TIMEOUT_SECONDS, Refused


def call_in(keyspace):
    service = SimpleNamespace(slices=LongWork().slices, count_shed=lambda *_: None)
    return Call(service, None, keyspace, lambda revision: pb.ResponseHeader(), None, 1_000)


class Shard:
    """Takes the place of the batcher."""

    def __init__(self, *, step=7, budget=BUDGET_BYTES_DEFAULT):
        self.memory = Memory(budget)
        self.rng = rng = random.Random(1)
        self.versions = [[KeyValue(b"%03d" % n, rng.randbytes(1), *rng.choices(range(1, 9), k=3)) for n in range(100)]]
        self.step = step
        self.reads = self.compacted = 0
        self.after_read = lambda: None
        self.reader = ranges.RangeReader(self)

    def delete_last(self):
        self.versions.append(self.versions[-1][:-1])

    async def read(self, call, operation, *, serializable):
        await asyncio.sleep(0.1)
        if 0 < operation.revision < self.compacted:
            raise errors.COMPACTED()
        rest = [one for one in self.versions[operation.revision - 1] if one.key >= operation.start]
        items, more = select(operation, part := rest[: self.step])
        result = Ranged(len(self.versions), items, len(part), more, rest[self.step].key if rest != part else None)
        self.reads += 1
        self.after_read()
        return result

    read_nearby = read

    async def whole(self, operation):
        call = call_in("etcd")
        async with self.reader.budget(call, serializable=False) as budget:
            listed = await self.reader.read(call, operation, budget, serializable=False)
        kvs = pb.RangeResponse.FromString(b"".join(listed.kvs)).kvs
        items = [KeyValue(one.key, one.value, one.mod_revision, one.create_revision, one.version) for one in kvs]
        return Ranged(listed.revision, items, listed.total, listed.more)


PATH = "/etcdserverpb.KV/RangeStream"


def chunks_of(client, **fields):
    start = client.channel.unary_stream(PATH, pb.RangeRequest.SerializeToString, pb.RangeStreamResponse.FromString)
    try:
        responses = start(pb.RangeRequest(**fields), timeout=TIMEOUT_SECONDS, metadata=client.metadata)
        return [one.range_response for one in responses]
    except grpc.RpcError as error:
        raise Refused(error.code().value[0], error.details()) from None

"""RangeStream: its chunks against Range on a cluster, and its pace against a simulated shard."""

import asyncio
import itertools

import pytest

from jepsen.sim.loop import simulated
from kvstore.server.api.etcd import errors, kv, ranges
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.rpc import RpcError, Status
from tests.server.api.etcd.clients import Refused
from tests.server.api.etcd.range_reads import PATH, Shard, call_in, chunks_of


def merged(chunks):
    assert not any(one.HasField("header") or one.count or one.more for one in chunks[:-1])
    return pb.RangeResponse.FromString(b"".join(one.SerializeToString() for one in chunks))


@pytest.mark.slow
def test_chunks_merge_to_the_response_of_range(etcd_cluster, etcd, prefix, monkeypatch):
    for start in range(500, -1, -100):
        puts = [{"request_put": {"key": prefix + b"%03d" % n, "value": b"%d" % -n}} for n in range(start, start + 100)]
        revision = etcd.call("Txn", success=puts).header.revision
    whole = {"key": prefix, "range_end": prefix + b"\xff"}
    options = [{}, {"keys_only": True}, {"count_only": True}, {"serializable": True}, {"revision": revision - 2}]
    options += [{"sort_order": "ASCEND"}, {"sort_target": "CREATE"}, {"key": prefix + b"007", "range_end": b""}]
    options += [{"key": prefix + b"none"}]
    for option, limit in itertools.product(options, (0, 1, 256, 599, 600)):
        request = whole | option | {"limit": limit}
        assert merged(chunks_of(etcd, **request)) == etcd.call("Range", **request), request
    assert len(chunks_of(etcd, **whole, limit=10)) == 1

    monkeypatch.setattr(etcd_cluster.memory("n1"), "response_bytes_max", 10_000)
    with pytest.raises(Refused, match="the response exceeds"):
        etcd.call("Range", **whole)
    assert [len(one.kvs) for one in chunks_of(etcd, **whole)] == [256, 256, 88]


@pytest.mark.parametrize(
    ("fields", "refusal"),
    [
        ({"key": b"", "sort_order": "DESCEND"}, errors.EMPTY_KEY),
        ({"sort_order": 9}, errors.INVALID_SORT),
        ({"revision": 1 << 60}, errors.FUTURE_REVISION),
        ({"sort_order": "DESCEND"}, (Status.UNIMPLEMENTED, "RangeStream does not support custom sort orders")),
        (
            {"sort_order": "ASCEND", "sort_target": "MOD"},
            (Status.UNIMPLEMENTED, "RangeStream does not support custom sort orders"),
        ),
        ({"max_create_revision": 5}, (Status.UNIMPLEMENTED, "RangeStream does not support revision filters")),
    ],
)
def test_refusals(etcd, fields, refusal):
    with pytest.raises(Refused) as caught:
        chunks_of(etcd, **{"key": b"a", **fields})
    assert caught.value.args == refusal


class Reader:
    """A client's stream, which has room only while `reading` is set."""

    def __init__(self, methods):
        self.chunks, self.reading = [], asyncio.Event()
        self.done = asyncio.ensure_future(methods[PATH].streaming(call_in("etcd"), self))

    async def receive(self):
        return pb.RangeRequest(key=b"\0", range_end=b"\0")

    def send(self, response):
        self.chunks.append(pb.RangeStreamResponse.FromString(b"".join(response.pieces())).range_response)

    async def drain(self):
        await self.reading.wait()


def methods_of(shard):
    return {one.path: one for one in kv.methods(shard)}


@simulated
async def test_a_stream_waits_for_its_client_and_keeps_its_revision():
    shard = Shard()
    shard.after_read = shard.delete_last
    reader = Reader(methods_of(shard))
    await asyncio.sleep(100)
    assert (shard.reads, len(reader.chunks)) == (2, 1)
    reader.reading.set()
    await reader.done
    response = merged(reader.chunks)
    assert [one.key for one in response.kvs] == [one.key for one in shard.versions[0]]
    assert response.count == 100


@simulated
async def test_a_compaction_ends_a_stream_without_repeating_keys():
    shard = Shard()
    reader = Reader(methods_of(shard))
    await asyncio.sleep(100)
    shard.delete_last()
    shard.compacted = 2
    reader.reading.set()
    with pytest.raises(RpcError, match="compacted"):
        await reader.done
    assert [(len(one.kvs), one.count) for one in reader.chunks] == [(7, 0)]


@simulated
async def test_stalled_streams_are_bounded_and_do_not_block_ranges():
    methods = methods_of(Shard())
    *stalled, extra = [Reader(methods) for _ in range(ranges.RESPONSES_MAX + 1)]
    with pytest.raises(RpcError, match="too many requests"):
        await extra.done
    request = pb.RangeRequest(key=b"\0", range_end=b"\0")
    assert (await methods["/etcdserverpb.KV/Range"].unary(call_in("etcd"), request)).head.count == 100
    for one in stalled:
        one.reading.set()
        await one.done

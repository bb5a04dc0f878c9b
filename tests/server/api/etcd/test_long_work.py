"""Large responses are read, encoded and written in small steps."""

import asyncio
import json
import random

import pytest
from msgspec.structs import asdict

from kvstore.base.limits import KIB, MIB
from kvstore.operations import Put
from kvstore.operations.etcd import KeyValue, Range
from kvstore.server.api.etcd import errors, ordering
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.composed import Composed
from kvstore.server.api.etcd.rpc import Status
from kvstore.server.api.etcd.transport import gateway, gateway_json, http2
from kvstore.server.api.etcd.transport import grpc_wire as wire
from kvstore.server.resources import long_work
from kvstore.server.resources.pool import Pool
from kvstore.server.state import conditional, etcd_reads
from tests.server.api.etcd.clients import GatewayClient, Refused, to_json
from tests.server.api.etcd.raw_grpc import Client, server  # noqa: F401
from tests.server.state.etcd_shard import configured


def fill(etcd, prefix, count, size):
    keys = [prefix + b"%04d" % number for number in range(count)]
    for at in range(0, count, 100):
        etcd.call("Txn", success=[{"request_put": {"key": key, "value": key * size}} for key in keys[at : at + 100]])
    return keys


def test_keys_are_serialized_exactly_as_protobuf_does():
    rng = random.Random(2)
    numbers = [1, 127, 128, 2**14 - 1, 2**14, 2**14 + 1, 2**21, 2**28 - 1, 2**28, 2**63 - 1]
    sizes, leases = [0, 1, 127, 128, 2**14 - 20, 2**14], [0, 0, 1, -1, -(2**63), 2**63 - 1]
    items = [
        KeyValue(bytes(rng.choice((1, 128))), bytes(rng.choice(sizes)), *rng.choices(numbers, k=3), rng.choice(leases))
        for _ in range(2_000)
    ]
    for kind, field in ((pb.RangeResponse, "kvs"), (pb.DeleteRangeResponse, "prev_kvs")):
        assert ordering.serialize(items, kind, field) == kind(**{field: map(asdict, items)}).SerializeToString()


def test_a_composed_response_equals_the_whole_one_in_both_encodings():
    rng = random.Random(1)
    for count in (0, 1, 300):
        items = [KeyValue(b"%d" % n, rng.randbytes(rng.randrange(200)), n, 1, 2, n % 2) for n in range(count)]
        whole = pb.RangeResponse.FromString(ordering.serialize(items))
        whole.count, whole.header.revision = count, 7
        head = pb.RangeResponse(header={"revision": 7}, count=count)
        inner = Composed(head, "kvs", [ordering.serialize(piece) for piece in ordering.in_pieces(items)])
        operations = [Composed(pb.ResponseOp(), "response_range", [inner])] * 2
        composed = Composed(pb.TxnResponse(succeeded=True), "responses", operations)
        expected = pb.TxnResponse(succeeded=True, responses=[{"response_range": whole}] * 2)
        assert pb.TxnResponse.FromString(b"".join(composed.pieces())) == expected
        pieces = list(gateway_json.encode(composed))
        assert b"".join(pieces) == b"".join(gateway_json.encode(expected))
        assert json.loads(b"".join(pieces)) == to_json(expected)
        assert max(map(len, pieces)) < gateway_json.PIECE_BYTES + KIB


def test_a_part_is_bounded_in_keys_and_in_bytes():
    for count, size in ((3_000, 0), (20, 100 * KIB)):
        machine = configured()
        for at in range(0, count, 20):
            machine.plain(*[Put(0, b"%04d" % number, bytes(size)) for number in range(at, at + 20)])
        (part,) = machine.state.read(1, [Range(0, b"0", b"")])
        assert part.cursor and len(part.items) <= etcd_reads.PAGE_KEYS
        assert len(part.items) * size <= etcd_reads.PAGE_BYTES


async def test_a_large_response_is_written_in_turns_and_small_ones_overtake_it(server, monkeypatch):  # noqa: F811
    for name in "SLICE_SECONDS", "SLICE_SECONDS_MAX":  # one piece per slice
        monkeypatch.setattr(long_work, name, -1)
    client, piece = Client(server), pb.RangeResponse(kvs=[{"value": bytes(MIB)}]).SerializeToString()
    client.h2.update_settings({http2.Setting.INITIAL_WINDOW_SIZE: 64 * MIB})
    client.h2.set_local_window_size(64 * MIB)
    large, _ = client.start("/wait"), client.start("/wait")
    await client.settle()
    server.waiting[0].set_result(Composed(pb.RangeResponse(), "kvs", [piece] * 8))
    written = 0
    while written < 8 * MIB:
        await asyncio.sleep(0)
        before, written = written, sum(map(len, client.output))
        assert written - before < 600 * KIB
        if written and not server.waiting[1].done():
            server.waiting[1].set_result(pb.PutRequest(value=b"small"))
    assert b"".join(client.output).index(b"small") < 2 * MIB
    await client.settle()
    assert client.bodies[large] == wire.encode(piece * 8)


@pytest.mark.medium
def test_a_read_only_transaction_examines_no_range_in_one_step(etcd, prefix, monkeypatch):
    keys = fill(etcd, prefix, 300, 1)
    etcd.call("Put", key=keys[-1], value=b"again")
    visited = []
    original = conditional.Evaluation._range
    monkeypatch.setattr(conditional.Evaluation, "_range", lambda *a, **k: visited.append(a) or original(*a, **k))
    everything = {"key": prefix, "range_end": prefix + b"z"}
    for result, succeeded in (("EQUAL", False), ("GREATER", True)):
        compare = {**everything, "target": "VERSION", "result": result, "version": int(not succeeded)}
        branch = [{"request_txn": {"success": [{"request_range": everything}]}}]
        response = etcd.call("Txn", compare=[compare], success=branch, failure=branch)
        assert response.succeeded == succeeded
        assert [one.key for one in response.responses[0].response_txn.responses[0].response_range.kvs] == keys
    assert not visited


def test_the_gateway_streams_large_responses_within_its_allowance(etcd_cluster, etcd, prefix, monkeypatch):
    fill(etcd, prefix, 300, 200)
    everything = {"key": prefix, "range_end": prefix + b"z"}
    with GatewayClient(etcd_cluster.etcd_address("n1")) as client:
        with client.post("Range", **everything) as response:
            assert response.chunked
            assert json.load(response) == to_json(etcd.call("Range", **everything))
        take = Pool.take

        def take_little(pool, keyspace, amount=1, *lane):
            """The gateway knows the keyspace by its name, and the leader by its number."""
            return None if keyspace == "etcd" and amount >= gateway.WHOLE_BYTES else take(pool, keyspace, amount, *lane)

        monkeypatch.setattr(Pool, "take", take_little)
        with pytest.raises(Refused) as dropped:  # a read would wait instead
            client.call("Txn", success=[{"request_put": {"key": prefix + b"z"}}, {"request_range": everything}])
        assert dropped.value.code == Status.UNAVAILABLE
        with pytest.raises(Refused) as refused:
            client.call("Put", key=prefix, value=bytes(MIB))
        assert refused.value.args == errors.TOO_MANY_REQUESTS
        assert "kvs" not in client.call("Range", key=prefix)

"""The gateway's JSON codec, the message classes and the error translation."""

import contextlib
import json
import random

import pytest
from google.protobuf import descriptor_pool, json_format

from kvstore.base.errors import ERRORS, REASONS, NotFound
from kvstore.operations import Failure
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.rpc import RpcError, Status
from kvstore.server.api.etcd.transport.gateway_json import VALUES_MAX, Splitter, encode
from tests.server.api.etcd.clients import to_json
from tests.server.api.etcd.random_messages import KINDS, decode, random_message

ODD_VALUES = [None, True, -1, 2**31, 2**64, 1.5, float("nan"), "", "\ud800", "٣", "=", [], [None], [256], [[]], {}]


def test_codec_agrees_with_protobuf():
    rng = random.Random(1)
    for kind in KINDS * 15:
        message = random_message(rng, kind)
        encoded = b"".join(encode(message))
        assert json.loads(encoded) == to_json(message)
        assert decode(kind, encoded) == message
        assert decode(kind, json_format.MessageToJson(message, use_integers_for_enums=True).encode()) == message


def test_any_input_gives_a_message_or_an_rpc_error():
    rng = random.Random(2)
    for kind in KINDS:
        bodies = [json.dumps({field.name: value}).encode() for field in kind.DESCRIPTOR.fields for value in ODD_VALUES]
        for _ in range(20):
            body = bytearray(json.dumps(to_json(random_message(rng, kind))).encode())
            body[rng.randrange(len(body))] = rng.randrange(256)
            bodies.append(bytes(body))
        for body in bodies:
            try:
                assert isinstance(decode(kind, body), kind)
            except RpcError as error:
                assert error.message.encode().startswith(b"kvstore: malformed JSON")


@pytest.mark.parametrize(
    "body",
    [
        pytest.param(b"[" * 20_000, id="deep-array"),
        pytest.param(b'{"success":[{"request_txn":' * 129 + b"{}" + b"}]}" * 129, id="deep-txn"),
        pytest.param(b'{"compare":[' + b"{}," * VALUES_MAX + b"{}]}", id="wide"),
        pytest.param(b'{"x":' + b"9" * 10_000 + b"}", id="long-number"),
        pytest.param(b'{"compare":[{"result":"GRATER"}]}', id="misspelt-enum"),
    ],
)
def test_refused_requests(body):
    with pytest.raises(RpcError) as caught:
        decode(pb.TxnRequest, body)
    assert caught.value.status == Status.INVALID_ARGUMENT


def split(data, step):
    splitter, found = Splitter(100), []
    for start in range(0, len(data), step):
        splitter.feed(data[start : start + step])
        found.extend(iter(splitter.take, None))
    splitter.finish()
    return found


def test_splitter_does_not_depend_on_chunk_boundaries():
    rng = random.Random(3)
    objects = [json.dumps({"".join(rng.choices('{}"\\ ', k=6)): [{}]}).encode() for _ in range(50)]
    data = b"".join(one + rng.choice([b"", b"\r\n", b" " * 101]) for one in objects)
    for step in (1, 2, 7, len(data)):
        assert split(data, step) == objects
    for _ in range(2_000):
        noise = b"{" + bytes(rng.choices(b'{}"\\x', k=6))
        with contextlib.suppress(RpcError):
            assert b"".join(split(noise, 1)) == noise


@pytest.mark.parametrize("step", [1, 1_000])
@pytest.mark.parametrize(("data", "text"), [(b"{", "EOF"), (b"{}[]", "objects"), (b"{%100d}" % 1, "too large")])
def test_splitter_refusals(data, text, step):
    with pytest.raises(RpcError, match=text):
        split(data, step)


def test_messages_leave_the_default_pool_to_etcd_clients():
    assert pb.PutRequest.DESCRIPTOR.file.pool is not descriptor_pool.Default()


def test_every_unknown_outcome_is_a_timeout():
    unknown = [kind(definite=False) for kind in ERRORS.values()]
    unknown += [Failure(code, "", False, reason) for code in ERRORS for reason in ("", *REASONS)]
    assert {errors.rpc_error(error).message for error in unknown} == {"etcdserver: request timed out"}


def test_a_missing_keyspace_does_not_look_like_a_lost_lease():
    assert errors.rpc_error(NotFound("the keyspace was deleted")).status == Status.FAILED_PRECONDITION

"""The transaction document, as REST and kvctl parse it."""

import contextlib
import copy
import json
import random

import msgspec
import pytest

from kvstore import operations as ops
from kvstore.base.errors import Invalid, TooLarge
from kvstore.base.limits import Limits
from kvstore.cli.keys.txn import parse_txn
from kvstore.server.api.rest.fence import parse_fence
from kvstore.server.api.rest.txn import decode_txn
from kvstore.server.resources.long_work import finish

DOCUMENT = {
    "compare": [{"key": "é", "op": "!=", "value": ""}, {"prefix": "a/", "keys": [{"key": "a/1", "mod_revision": 7}]}],
    "then": [{"op": "put", "key_base64": "/w==", "value": "1", "ttl": 2}, {"op": "delete_range", "all": True}],
    "else": [{"op": "scan", "start": "a", "limit": 2}, {"op": "put", "key": "b", "value": "", "lease": 5}],
}


def from_rest(data):
    return finish(decode_txn(data, "application/json", Limits()))


def test_the_meaning_of_a_document():
    expected = ops.Txn(
        0,
        [ops.Compare("é".encode(), "value", "!=", b""), ops.RangeIs(b"a/", b"a0", [(b"a/1", 7)])],
        [ops.TimedPut(0, b"\xff", b"1", 2_000), ops.DeleteRange(0, b"", b"")],
        [ops.Scan(0, b"a", b"", 2), ops.LeasedPut(0, b"b", b"", 5)],
    )
    text = json.dumps(DOCUMENT, ensure_ascii=False)
    assert from_rest(text.encode()) == parse_txn(text.encode("utf-16")) == expected
    with pytest.raises(Invalid, match="given twice"):
        parse_txn(text[:-1].encode() + b', "compare": []}')


@pytest.mark.parametrize(
    ("section", "entry", "cause"),
    [
        ("compares", {}, "unknown field"),
        ("compare", {"key": "a"}, "needs one of"),
        ("compare", {"key": "a", "value": "1", "version": 1}, "version cannot"),
        ("compare", {"key": "a", "absent": True, "op": "!="}, "op cannot"),
        ("then", {"op": "put", "key": "a", "value": "", "lease": None}, "null"),
        ("then", {"op": "put", "key": "a", "value": "", "lease": 0}, "lease"),
        ("then", {"op": "put", "key": "a", "value": "", "lease": 1, "ttl": 1}, "ttl cannot"),
        ("then", {"op": "delete_range", "prefix": ""}, "prefix is empty"),
        ("then", {"op": "delete_range"}, "either a range"),
        ("then", {"op": "delete_range", "prefix": "a", "limit": 1}, "limit cannot"),
    ],
)
def test_a_mistake_is_named(section, entry, cause):
    for parse in (from_rest, parse_txn):
        with pytest.raises(Invalid, match=cause):
            parse(json.dumps({section: [entry]}).encode())


def test_results_can_be_declined():
    for parse in (from_rest, parse_txn):
        for fields, wanted in ({}, True), ({"results": False}, False):
            assert parse(json.dumps({"then": [{"op": "get", "key": "a"}], **fields}).encode()).results is wanted


def test_fuzzed_input_is_refused_or_valid():
    rng, accepted = random.Random(1), 0
    values = [None, True, -1, 0, 3, 1 << 63, 1 << 70, 1e308, "", "get", "<", "\ud800", "k" * 5_000, [], [{}], {}]
    packed = msgspec.msgpack.encode({"compare": [{"key": b"a", "version": 1}], "then": [{"op": "get", "key": b"a"}]})

    def damaged(data):
        at = rng.randrange(len(data))
        return data[:at] + rng.randbytes(rng.randrange(3)) + data[at + 1 :]

    for _ in range(3_000):
        document = copy.deepcopy(DOCUMENT)
        document["then"].append({"op": "incr", "key": "n", "delta": -2})
        entry = rng.choice(document[rng.choice(list(document))])
        entry[rng.choice([*entry, "end", "lease", "absent"])] = rng.choice(values)
        data = json.dumps(document).encode()
        for parse in (from_rest, parse_txn):
            with contextlib.suppress(Invalid, TooLarge):
                txn = parse(rng.choice((data, damaged(data))))
                assert msgspec.msgpack.decode(ops.encode(txn), type=ops.Txn) == txn
                accepted += 1
        with contextlib.suppress(Invalid, TooLarge):
            finish(decode_txn(damaged(packed), "application/msgpack", Limits()))
        with contextlib.suppress(Invalid):
            assert all(parse_fence(damaged(b"10:k")))
    assert accepted > 100

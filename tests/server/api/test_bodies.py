"""A request body is understood as its sender meant it, or refused with the cause."""

import gzip

import msgspec
import pytest

from kvstore.base.errors import Invalid
from kvstore.operations import Found
from kvstore.server.api.http.body import decode_json
from kvstore.server.api.http.encoding import encode_msgpack
from tests.server.api.conftest import Served
from tests.server.api.raw_http import line

BATCH = '{"operations": [{"op": "put", "key": "a", "value": "1"}]}'
JSON_ROUTES = (
    ("POST", "/v1/batch/default"),
    ("POST", "/v1/txn/default"),
    ("PUT", "/v1/snapshots/default"),
    ("POST", "/v1/shards/2/split"),
    ("POST", "/v1/shards/scatter"),
    ("PUT", "/v1/keyspaces/other"),
    ("PATCH", "/v1/keyspaces/other"),
    ("PATCH", "/v1/settings"),
)


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
@pytest.mark.parametrize(
    "header", ["Content-Range: bytes 0-0/9", "range: bytes=0-0", "If-Unmodified-Since: Thu, 01 Jan 2015 00:00:00 GMT"]
)
async def test_a_restriction_on_a_write_is_not_ignored(api: Served, method: str, header: str) -> None:
    async with line(api) as connection:
        answer = await connection.ask(method, "/v1/kv/default/k", header, body=b"v" if method == "PUT" else None)
    assert answer.split()[1] == b"400"
    assert header.partition(":")[0].title().encode() in answer
    assert not api.router.calls


@pytest.mark.parametrize(
    "rest",
    [
        b"Content-Encoding: identity\r\nContent-Encoding: gzip\r\nContent-Length: 1\r\n\r\nv",
        b"Transfer-Encoding: gzip, chunked\r\n\r\n1\r\nv\r\n0\r\n\r\n",
    ],
)
async def test_an_encoded_body_is_not_stored(api: Served, rest: bytes) -> None:
    answer = await api.raw(b"PUT /v1/kv/default/k HTTP/1.1\r\nHost: x\r\nConnection: close\r\n" + rest)
    assert answer.split()[1] == b"400"
    assert not api.router.calls


async def test_a_byte_order_mark_is_accepted(api: Served) -> None:
    await api.call("POST", "/v1/batch/default", data=BATCH.encode("utf-8-sig"))
    assert api.router.state.data[b"a"].value == b"1"


async def test_an_unknown_op_lists_the_valid_ones(api: Served) -> None:
    problem = await api.problem("POST", "/v1/batch/default", data=BATCH.replace("put", "PUT").encode())
    assert problem["detail"] == "operation 0: unknown op 'PUT': expected put, incr, delete, cas or get"


@pytest.mark.parametrize(("method", "path"), JSON_ROUTES)
async def test_unreadable_json_names_the_cause(api: Served, method: str, path: str) -> None:
    for data, cause in (
        *(("{}".encode(encoding), "UTF-16") for encoding in ("utf-16", "utf-16-le", "utf-16-be", "utf-32")),
        (gzip.compress(b"{}"), "gzip"),
        (b'{"operations":' + b"[" * 3_000, "malformed"),
    ):
        problem = await api.problem(method, path, data=data)
        assert (problem["code"], cause in problem["detail"]) == ("INVALID", True), problem


async def test_deep_nesting_is_invalid(api: Served) -> None:
    headers = {"Content-Type": "application/msgpack"}
    for path, start in (("/v1/batch/default", b"\x81\xaaoperations"), ("/v1/restore/default", b"\x94\xc4\x00\x01\x90")):
        assert (await api.problem("POST", path, data=start + b"\x91" * 500_000, headers=headers))["code"] == "INVALID"
    with pytest.raises(Invalid, match="nested too deeply"):
        decode_json(msgspec.json.decode, b"[" * 500_000, "body")


def test_messagepack_documents_match_msgspec() -> None:
    document = {"a": [None, True, -1, 2**63, 0.5, "é", b"\xff", (1,), {2}], "struct": Found(b"\xff", 1, 2, 3)}
    assert encode_msgpack(document) == msgspec.msgpack.encode(document)

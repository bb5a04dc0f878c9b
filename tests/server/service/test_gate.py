"""Every front end passes its operations through the gate, once per batch."""

import msgspec

from kvstore.base.errors import Code, Forbidden
from kvstore.operations import Put
from kvstore.server.service.gate import Gate
from kvstore.wire.stream import Gets, Writes, encode
from tests.node.serving import running, url
from tests.server.service.secured import ask, secured

REQUESTS = [
    ("PUT", "/v1/kv/default/a", b"1"),  # the fast path
    ("PUT", "/v1/kv/default/a?timeout_ms=5000", b"1"),
    ("GET", "/v1/kv/default/a", None),
    ("GET", "/v1/kv/default", None),
    ("DELETE", "/v1/kv/default?all=true", None),
    ("POST", "/v1/batch/default", b'{"operations": [{"op": "put", "key": "a", "value": "1"}]}'),
]


async def test_no_front_end_bypasses_the_gate(monkeypatch):
    batches = []

    def refuse(self, keyspace, operations, **_):
        batches.append(len(operations))
        raise Forbidden

    async with running(nodes=1) as (cluster, http), cluster.client() as kv:
        with monkeypatch.context() as patch:
            patch.setattr(Gate, "admit", refuse)
            for method, path, body in REQUESTS:
                async with http.request(method, url(cluster, "n1", path), data=body) as response:
                    assert response.status == 403, (method, path)
            results = await kv.put_many({"a": "1", "b": "2", "c": "3"}, return_exceptions=True)
            assert list(map(type, results)) == [Forbidden] * 3
        assert batches == [1] * len(REQUESTS) + [3, 1, 1, 1]  # the client retries a forbidden frame in parts
        assert await kv.get("a") is None


async def test_frames_for_a_node_need_a_grant_for_every_key():
    def writes(keys):
        return Writes(1, 1, 5_000, b"", 0, 0, msgspec.Raw(encode([Put(0, key, b"v") for key in keys])))

    async with secured() as api, api.stream("prefix") as prefix, api.stream("reader") as reader:
        assert await api.status("root", "GET", "/v1/kv/default/b") == 404
        assert (await ask(prefix, writes([b"a/1"]))).results[0] > 0
        assert len((await ask(prefix, Gets(1, 1, [b"a/1"]))).results) == 1
        assert (await ask(prefix, writes([b"a/1", b"b"]))).code == Code.FORBIDDEN
        assert (await ask(prefix, Gets(1, 1, [b"a/1", b"b"]))).code == Code.FORBIDDEN
        assert (await ask(reader, writes([b"a/1"]))).code == Code.FORBIDDEN

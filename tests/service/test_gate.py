"""Every front end passes its operations through the gate, once per batch."""

from kvstore.base.errors import Forbidden
from kvstore.service.gate import Gate
from tests.node.test_http import running, url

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
            assert list(map(type, await kv.put_many({"a": "1", "b": "2", "c": "3"}))) == [Forbidden] * 3
        assert batches == [1] * len(REQUESTS) + [3, 1, 1, 1]  # the client retries a forbidden frame in parts
        assert await kv.get("a") is None

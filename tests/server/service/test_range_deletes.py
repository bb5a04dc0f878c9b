"""A range delete is authorized as a whole, and over HTTP it runs until the range is empty."""

import itertools

import pytest

from kvstore.base.errors import Forbidden, RateLimited
from kvstore.base.key_ranges import enclosing_prefix
from kvstore.server.api.rest.ranges import RangeEndpoint
from kvstore.server.meta.policy import Grant
from kvstore.server.service.principal import Principal
from tests.node.serving import running, url
from tests.server.service.secured import secured, token


def test_a_grant_covers_a_range_exactly_if_it_covers_the_enclosing_prefix():
    texts = [bytes(letters) for size in range(4) for letters in itertools.product(b"\0ab\xff", repeat=size)]
    for granted in texts[:21]:
        principal = Principal("app", grants=[Grant(keyspace="default", access="write", prefix=granted)])
        for start, end in itertools.product(texts, texts):
            if not end or start < end:
                prefix = enclosing_prefix(start, end)
                asked = principal.covers("default", "write", prefix, prefix or b"\0")
                assert asked == principal.covers("default", "write", start, end), (granted, start, end)


@pytest.mark.medium
async def test_a_delete_beyond_the_grant_deletes_nothing_wherever_shards_end():
    keys = [b"a/1", b"a/2", b"a/8", b"a/9", b"b/1"]
    async with secured() as api, api.cluster.client(token=token("root")) as root:
        await root.put_many(dict.fromkeys(keys, b"v"))
        await api.cluster.nodes["n1"].admin.split(2, b"a/5")
        async with api.cluster.client(token=token("prefix")) as kv:
            for bounds in (("a/", "z"), ("a/2", None), ("a/", "a0\0")):
                with pytest.raises(Forbidden):
                    await kv.delete_range(*bounds)
            assert [item.key async for item in root.scan()] == keys
            assert await kv.delete_range("a/2", "a/9") == 2
            assert await kv.delete_range("a/1", "a0") == 2


async def delete(cluster, http, query, **headers):
    async with http.delete(url(cluster, "n1", f"/v1/kv/default?{query}"), headers=headers) as response:
        return response.status, await response.json()


@pytest.mark.medium
async def test_http_deletes_every_page_once():
    once = {"Idempotency-Key": "purge"}
    async with running(nodes=1) as (cluster, http), cluster.client() as kv:
        await kv.put_many({f"k{number:04}": "" for number in range(2_500)} | {"other": ""})
        await cluster.nodes["n1"].admin.split(2, b"k1200")
        status, first = await delete(cluster, http, "prefix=k", **once)
        assert (status, first["deleted"], first["cursor"], await kv.count()) == (200, 2_500, None, 1)
        await kv.put_many(dict.fromkeys(["k0001", "k1100", "k2400"], "new"))
        assert await delete(cluster, http, "prefix=k", **once) == (200, first)
        assert await kv.count() == 4


async def test_a_later_page_waits_for_capacity_and_its_failure_has_an_unknown_outcome(monkeypatch):
    refusals, delete_page = [None, RateLimited(retry_after_ms=1), None, Forbidden()], RangeEndpoint._delete_page

    async def refusing(*arguments, **options):
        if error := refusals.pop(0):
            raise error
        return await delete_page(*arguments, **options | {"limit": 1})

    async with running(nodes=1) as (cluster, http), cluster.client() as kv:
        await kv.put_many(dict.fromkeys("abcd", ""))
        monkeypatch.setattr(RangeEndpoint, "_delete_page", refusing)
        status, problem = await delete(cluster, http, "all=true")
        assert (status, problem["outcome"], await kv.count()) == (504, "unknown", 2)
        assert problem["detail"].startswith("2 keys were deleted")

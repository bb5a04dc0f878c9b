"""Paginated scans and range deletes over REST, by prefix, bounds and cursor. See test_cursors for the hard cases."""

import json
import random
from typing import Any
from urllib.parse import parse_qsl

import msgspec
import pytest

from kvstore.operations import DeletePage, Scan
from tests.server.api.conftest import Serve, Served


async def fill(api: Served, *keys: str) -> None:
    for key in keys:
        await api.call("PUT", f"/v1/kv/default/{key}", data=key.encode())


def split_once(api: Served, key: bytes) -> None:
    """Split the shard at `key` when the next operation arrives. The router follows the split transparently."""

    def split() -> None:
        api.router.on_call = lambda: None
        api.router.state.cut([key])

    api.router.on_call = split


async def scan(api: Served, query: str) -> tuple[list[str], str | None]:
    response, body = await api.call("GET", f"/v1/kv/default?{query}")
    assert response.status == 200, body
    page: dict[str, Any] = json.loads(body)
    return [item["key"] for item in page["items"]], page["cursor"]


async def scan_all(api: Served, query: str) -> list[str]:
    keys, cursor = await scan(api, query)
    while cursor:
        more, cursor = await scan(api, f"{query}&cursor={cursor}")
        keys += more
    return keys


async def test_a_page_has_keys_values_and_revisions(api: Served) -> None:
    await fill(api, "a", "b")
    _, body = await api.call("GET", "/v1/kv/default")
    item = {"mod_revision": 1, "create_revision": 1, "version": 1}
    assert json.loads(body)["items"][0] == {"key": "a", "value": "a", **item}
    assert json.loads(body)["revision"] == 2
    _, body = await api.call("GET", "/v1/kv/default", headers={"Accept": "application/msgpack"})
    assert msgspec.msgpack.decode(body)["items"][0] == {"key": b"a", "value": b"a", **item}


@pytest.mark.parametrize("cuts", [(), (b"b",), (b"a2", b"b", b"b1")])
async def test_prefix_bounds_limit_and_reverse(start: Serve, cuts: tuple[bytes, ...]) -> None:
    api: Served = await start(cuts=cuts)
    await fill(api, "a", "a1", "a2", "a3", "b", "b1", "c")
    assert await scan_all(api, "prefix=a&limit=2") == ["a", "a1", "a2", "a3"]
    assert await scan_all(api, "start=a2&end=b1") == ["a2", "a3", "b"]
    assert await scan_all(api, "start=a2&limit=1") == ["a2", "a3", "b", "b1", "c"]
    assert await scan_all(api, "reverse=true&limit=2") == ["c", "b1", "b", "a3", "a2", "a1", "a"]
    assert await scan_all(api, "prefix=a&reverse=true&limit=3") == ["a3", "a2", "a1", "a"]
    assert await scan_all(api, "start=x") == []
    assert await scan_all(api, "start=a&end=a") == []
    assert await scan_all(api, "prefix=%FF") == []


async def test_a_split_in_progress_loses_no_key(start: Serve) -> None:
    api: Served = await start()
    await fill(api, "a", "b", "c")
    split_once(api, b"b")
    keys, cursor = await scan(api, "limit=10")
    assert (keys, cursor is not None) == (["a"], True)
    assert await scan_all(api, "limit=10") == ["a", "b", "c"]
    split_once(api, b"c")
    assert await scan_all(api, "reverse=true") == ["c", "b", "a"]


async def test_delete_range_continues_with_its_cursor(api: Served) -> None:
    await fill(api, "a1", "a2", "a3", "b")
    _, body = await api.call("DELETE", "/v1/kv/default?prefix=a&limit=2")
    first = json.loads(body)
    assert (first["deleted"], first["revision"]) == (2, 5)
    _, body = await api.call("DELETE", f"/v1/kv/default?prefix=a&limit=2&cursor={first['cursor']}")
    assert json.loads(body) == {"deleted": 1, "revision": 6, "cursor": None}
    assert list(api.router.state.data) == [b"b"]
    _, body = await api.call("DELETE", "/v1/kv/default?start=a&end=a")
    assert json.loads(body) == {"deleted": 0, "revision": 0, "cursor": None}
    _, body = await api.call("DELETE", "/v1/kv/default?all=true", headers={"Idempotency-Key": "x"})
    assert api.router.calls[-1]["operations"] == [DeletePage(1, b"", b"", 1_000)]
    assert not api.router.state.data


@pytest.mark.parametrize("query", ["prefix=", "start=&end=", "start=a&end=", "start=&end=z", "all=true&prefix=", ""])
async def test_an_empty_prefix_or_bound_deletes_nothing(api: Served, query) -> None:
    await fill(api, "a", "b")
    fields = {name: value == "true" or value for name, value in parse_qsl(query, keep_blank_values=True)}
    document = json.dumps({"then": [{"op": "delete_range", **fields}]})
    for response, _ in (
        await api.call("DELETE", f"/v1/kv/default?{query}"),
        await api.call("POST", "/v1/txn/default", data=document, headers={"Content-Type": "application/json"}),
    ):
        assert response.status == 400
    assert list(api.router.state.data) == [b"a", b"b"]


async def test_delete_range_over_a_split_says_that_it_is_not_done(api: Served) -> None:
    await fill(api, "a", "b", "c")
    split_once(api, b"b")
    _, body = await api.call("DELETE", "/v1/kv/default?all=true&limit=1000")
    document = json.loads(body)
    assert (document["deleted"], document["cursor"] is not None) == (1, True)
    query = f"/v1/kv/default?all=true&cursor={document['cursor']}"
    for _ in range(1):
        _, body = await api.call("DELETE", query)
        document = json.loads(body)
        query = f"/v1/kv/default?all=true&cursor={document['cursor']}"
    assert document["cursor"] is None
    assert not api.router.state.data


@pytest.mark.parametrize("seed", range(12))
async def test_a_retried_page_of_a_delete_takes_effect_once_while_shards_split_and_merge(api: Served, seed) -> None:
    rng, keys, data = random.Random(seed), "abcdefgh", api.router.state.data
    bounds, wanted = [("all=true", keys), ("start=b&end=g", "bcdef"), ("start=c", "cdefgh")][seed % 3]
    path = f"/v1/kv/default?{bounds}&limit={rng.choice([2, 1_000])}"
    await fill(api, *keys)

    async def delete(cursor):
        api.router.state.cut(sorted(key.encode() for key in rng.sample(keys, rng.randrange(4))))
        await api.call("GET", "/v1/kv/default/a")  # makes the node refresh its routes
        query = f"&cursor={cursor}" if cursor else ""
        return json.loads((await api.call("DELETE", path + query, headers={"Idempotency-Key": f"at{cursor}"}))[1])

    cursor, deleted = "", ""
    while cursor is not None:
        first = await delete(cursor)
        gone = "".join(key for key in keys if key.encode() not in data)
        await fill(api, *gone)
        assert [await delete(cursor) for _ in range(2)] == [first, first]
        assert (first["deleted"], len(data)) == (len(gone), len(keys))
        cursor, deleted = first["cursor"], deleted + gone
    assert deleted == wanted


async def test_deleting_requires_a_range(api: Served) -> None:
    await fill(api, "a")
    for query in ("", "?prefix=", "?start=", "?all=false", "?prefix=a&all=true", "?limit=1"):
        assert (await api.problem("DELETE", f"/v1/kv/default{query}"))["code"] == "INVALID"
    assert api.router.state.data


@pytest.mark.parametrize(
    ("query", "code"),
    [
        ("limit=0", "INVALID"),
        ("limit=1001", "INVALID"),
        ("limit=x", "INVALID"),
        ("reverse=yes", "INVALID"),
        ("prefix=a&start=b", "INVALID"),
        ("start=b&end=a", "INVALID"),
        ("start=%", "INVALID"),
        ("cursor=", "INVALID"),
        ("cursor=AA", "INVALID"),
        ("cursor=%FF%FF", "INVALID"),
        ("cursor=AQBh&reverse=true", "INVALID"),
        ("cursor=AQBh&prefix=b", "INVALID"),
        ("key=a", "INVALID"),
        ("prefix=a&prefix=b", "INVALID"),
        ("max_staleness_ms=1", "INVALID"),
        ("start=" + "a" * 4_097, "TOO_LARGE"),
        ("prefix=" + "%FF" * 4_097, "TOO_LARGE"),
    ],
)
async def test_a_malformed_page_is_refused(api: Served, query: str, code: str) -> None:
    assert (await api.problem("GET", f"/v1/kv/default?{query}"))["code"] == code
    assert not api.router.calls


async def test_the_router_gets_one_scan_with_the_limits(api: Served) -> None:
    response, _ = await api.call("GET", "/v1/kv/default?prefix=a&limit=7&consistency=stale&timeout_ms=99")
    call = api.router.calls[-1]
    assert call["operations"] == [Scan(0, b"a", b"b", 7, 1 << 20, False)]
    assert call["max_staleness_ms"] == 10_000
    assert 0 < call["timeout_ms"] <= 99
    assert response.headers["Kv-Age-Ms"] == "7"


async def test_a_range_that_stays_stale_is_reported(api: Served) -> None:
    api.router.on_call = lambda: api.router.state.cut([])
    document = await api.problem("GET", "/v1/kv/default?timeout_ms=2000")
    assert (document["code"], document["retry"]) == ("STALE_ROUTE", "reroute")

"""Watches, history, TTLs, counters and long keys over REST. The tests share one cluster, and rotate over its nodes."""

import pytest

from tests.node import rest_client
from tests.server.api.fake_watch import next_event

rest = rest_client.rest

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def test_ttls(rest):
    await rest("PUT kv/default/t?ttl=500", data="v", headers={"If-None-Match": "*"})
    assert 400 < (await rest("GET ttl/default/t"))["ttl"] <= 500
    once = {"Idempotency-Key": "ttl"}
    first = await rest("PUT ttl/default/t?ttl=900", headers=once)
    await rest("DELETE ttl/default/t")
    assert await rest("PUT ttl/default/t?ttl=900", headers=once) == first
    assert await rest("GET ttl/default/t") == {"ttl": None}
    async with rest.open("GET watch/default?key=t") as stream:
        await rest("POST batch/default", json={"operations": [{"op": "put", "key": "t", "value": "", "ttl": 0.01}]})
        assert [(await next_event(stream))["event"] for _ in range(2)] == ["put", "delete"]
    for line in ("GET ttl/default/t", "PUT ttl/default/t?ttl=1", "DELETE ttl/default/t"):
        await rest(line, 404)


async def test_counters(rest):
    for _ in range(3):
        assert (await rest("POST incr/default/n?delta=-5&ttl=500", headers={"Idempotency-Key": "n"}))["value"] == -5
    await rest("POST incr/default/n", 400, headers={"Idempotency-Key": "n"})
    assert (await rest("POST incr/default/n"))["value"] == -4
    assert (await rest("GET ttl/default/n"))["ttl"] > 400
    assert (await rest(f"POST incr/default/n?delta={-(2**63)}", 412))["current"]["value"] == "-4"


async def test_history(rest):
    first, second = [(await rest("PUT kv/default/h", data=value))["revision"] for value in (b"\xff", b"2")]
    deleted = (await rest("DELETE kv/default/h"))["revision"]
    assert await rest(f"GET kv/default/h?revision={first}") == b"\xff"
    await rest(f"GET kv/default/h?revision={deleted}", 404)
    page = await rest("GET history/default/h?limit=2")
    assert [(one["type"], one["mod_revision"]) for one in page["changes"]] == [("delete", deleted), ("put", second)]
    page = await rest(f"GET history/default/h?cursor={page['cursor']}")
    assert ([one["value_base64"] for one in page["changes"]], page["cursor"]) == (["/w=="], None)


async def test_a_range_over_two_shards_is_counted_listed_watched_and_resumed(rest):
    for key in "az":
        await rest(f"PUT kv/default/w/{key}", data="old")
    assert await rest("GET kv/default?prefix=w/&count=true") == {"count": 2, "cursor": None}
    (item,) = (await rest("GET kv/default?prefix=w/&keys_only=true"))["items"]
    assert item.keys() == {"key", "mod_revision", "create_revision", "version"}
    watch = "watch/default?prefix=w/&initial=true&previous=true"
    async with rest.open(f"GET {watch}&progress=true") as stream:
        *listed, progress = [await next_event(stream) for _ in range(3)]
    assert ({one["key"] for one in listed if one["initial"]}, progress["event"]) == ({"w/a", "w/z"}, "progress")
    await rest("PUT kv/default/w/z", data="new")
    token = progress["id"]
    for line, options in (
        (f"GET {watch}&resume={token}", {}),
        (f"GET {watch}&resume={listed[0]['id']}", {"headers": {"Last-Event-ID": token}}),
        (f"POST {watch}", {"json": {"resume": token}}),
    ):
        async with rest.open(line, **options) as stream:
            event = await next_event(stream)
        assert (event["value"], event["previous"]["value"], event["initial"]) == ("new", "old", False)
    for query in (f"prefix=x&resume={token}", "resume=%FF", "resume="):
        assert (await rest(f"GET watch/default?{query}", 400))["reason"] == "invalid_resume_token"


@pytest.mark.medium
async def test_long_keys_work_as_soon_as_their_keyspace_exists(rest):
    await rest("PUT keyspaces/long", json={"long_keys": True})
    keys = ["%FE" * 4_095 + f"%0{number}" for number in range(3)]
    for key in keys:
        await rest(f"PUT kv/long/{key}", data=key[-1])
    scan = f"GET kv/long?start={keys[0]}&end={keys[2]}&limit=1"
    assert (await rest(f"{scan}&cursor={(await rest(scan))['cursor']}"))["items"][0]["value"] == "1"
    async with rest.open(f"GET watch/long?key={keys[1]}") as stream:
        await rest(f"POST incr/long/{keys[1]}")
        assert (await next_event(stream))["value"] == "2"
    await rest(f"PUT kv/long/{keys[0]}x", 413)


async def test_an_ordinary_keyspace_refuses_long_keys(rest):
    key = "k" * 481
    for _ in rest.cluster.nodes:
        await rest(f"PUT kv/default/{key}", 413)
    for route in ("GET kv", "DELETE kv", "GET ttl", "DELETE ttl", "POST incr", "GET history"):
        await rest(f"{route}/default/{key}", 413)
    for route in ("GET kv", "DELETE kv"):
        await rest(f"{route}/default?prefix={key}", 413)
    await rest(f"GET watch/default?key={key}", 413)
    await rest("POST batch/default", 413, json={"operations": [{"op": "get", "key": key}]})


async def test_keyspace_settings(rest):
    settings = {"history_seconds": 0, "history_bytes": 5_000, "long_keys": True}
    assert [(await rest("PUT keyspaces/set", json=settings))["created"] for _ in range(2)] == [True, False]
    revisions = [(await rest("PUT kv/set/k"))["revision"] for _ in range(2)]
    await rest(f"GET kv/set/k?revision={revisions[0]}", 410)
    exported = await rest("GET policy")
    assert {"keyspace": "set", **settings} in exported["tenants"]
    assert (await rest("PATCH keyspaces/set", json={"history_seconds": 5}))["long_keys"]
    await rest("PUT policy", json=exported)
    assert any(settings.items() <= row.items() for row in await rest("GET keyspaces"))
    assert (await rest("PATCH keyspaces/default", json={"history_seconds": 900}))["history_seconds"] == 900
    await rest("PUT keyspaces/default", 412, json={"long_keys": True})
    await rest("PUT policy", 412, json={"tenants": [{"keyspace": "default", "long_keys": True}]})
    for body in ({"long_keys": True}, {"history_seconds": -1}, {"history_seconds": 0.5}, {"history_bytes": 0}):
        await rest("PATCH keyspaces/default", 400, json=body)


async def test_bad_requests_change_nothing(rest):
    for line in (
        *(f"PUT kv/default/bad?ttl={ttl}" for ttl in ("0", "-1", "nan", "1e999", "5s", "")),
        "PUT ttl/default/bad",
        "DELETE kv/default/bad?ttl=1",
        "GET kv/default/bad?revision=0",
        f"POST incr/default/bad?delta={2**63}",
        "GET kv/default?count=true&limit=1",
        "GET watch/default?key=a&prefix=a",
        "GET watch/default?key=",
        "GET watch/default?start=a&end=a",
    ):
        await rest(line, 400)
    await rest("POST incr/default/bad", 400, json={"delta": 5})
    await rest("POST incr/default/bad", 400, headers={"If-Match": '"1"'})
    await rest("POST batch/default", 400, json={"operations": [{"op": "delete", "key": "bad", "ttl": 1}]})
    await rest("GET watch/missing", 404)
    await rest("GET kv/default/bad", 404)

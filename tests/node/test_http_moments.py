"""A REST listing keeps its moment, and says so where it does not. A shard begins at w/m."""

import asyncio
from datetime import UTC, datetime
from urllib.parse import quote

import pytest

from tests.node import rest_client

rest = rest_client.rest

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.medium]


async def put(rest, value, *keys):
    await rest("POST batch/default", json={"operations": [{"op": "put", "key": key, "value": value} for key in keys]})


async def listed(rest, query, between=None):
    """The values, and whether each page claims to be consistent."""
    values, claims, cursor = [], [], ""
    while cursor is not None:
        page = await rest(f"GET kv/default?{query}" + (cursor and f"&cursor={cursor}"))
        values += [item["value"] for item in page["items"]]
        claims.append(page.get("consistent", True))
        if between and not cursor:
            await between()
        cursor = page["cursor"]
    return values, set(claims)


@pytest.mark.parametrize("options", ["", "&reverse=true", "&delimiter=/"])
async def test_a_cursor_keeps_its_moment_within_a_shard(rest, options):
    keys = ["a/1", "a/2", "a/3"]
    await put(rest, "old", *keys)
    query = f"prefix=a/&limit=1{options}"
    assert await listed(rest, query, lambda: put(rest, "new", *keys)) == (["old"] * 3, {True})
    loose = await listed(rest, f"{query}&consistent=false", lambda: put(rest, "newer", *keys))
    assert loose == (["new", "newer", "newer"], {False})


@pytest.mark.parametrize("options", ["", "&limit=1", "&limit=1&reverse=true", "&limit=1&delimiter=/"])
async def test_a_cursor_keeps_its_moment_across_shards(rest, options):
    keys = ["w/a", "w/b", "w/y", "w/z"]
    await put(rest, "old", *keys)
    assert await listed(rest, f"prefix=w/{options}", lambda: put(rest, "new", *keys)) == (["old"] * 4, {True})


async def test_every_page_says_so_if_the_moment_is_not_kept(rest, monkeypatch):
    await put(rest, "old", "w/a", "w/b", "w/y", "w/z")
    monkeypatch.setattr("kvstore.server.api.rest.cursors.MOMENT_BYTES_MAX", 1)  # as with very many shards
    assert await listed(rest, "prefix=w/") == (["old"] * 4, {False})
    assert await listed(rest, "prefix=w/&delimiter=/&limit=3") == (["old"] * 4, {False})
    assert await listed(rest, "prefix=w/&delimiter=/") == (["old"] * 4, {True})
    assert await listed(rest, "prefix=w/&limit=1&consistency=stale") == (["old"] * 4, {False})
    assert await listed(rest, "prefix=w/a&consistent=false") == (["old"], {True})  # one read is one moment
    token = (await rest("POST snapshots/default?prefix=w/"))["snapshot"]
    assert await listed(rest, f"prefix=w/&snapshot={token}", lambda: put(rest, "new", "w/z")) == (["old"] * 4, {True})


async def test_one_request_reads_several_shards_at_one_moment(rest):
    await put(rest, "", "w/a", "w/b", "w/y", "w/z")

    async def rename():
        for old, new in [("w/a", "w/x"), ("w/x", "w/a")] * 10:
            steps = [{"op": "delete", "key": old}, {"op": "put", "key": new, "value": ""}]
            await rest("POST batch/default", json={"operations": steps})

    renaming = asyncio.ensure_future(rename())
    while not renaming.done():
        assert await rest("GET kv/default?prefix=w/&count=true&timeout_ms=30000") == {"count": 4, "cursor": None}
        assert await listed(rest, "prefix=w/&delimiter=/&timeout_ms=30000") == ([""] * 4, {True})
    await renaming


async def test_a_past_time_is_refused_if_a_transaction_spanned_the_shards_since(rest):
    await put(rest, "old", "w/a", "w/b", "w/y", "w/z")
    await asyncio.sleep(0.05)
    query = f"prefix=w/&limit=1&at={quote(datetime.now(UTC).isoformat())}"
    await asyncio.sleep(0.05)
    assert await listed(rest, query, lambda: put(rest, "new", "w/b", "w/y")) == (["old"] * 4, {True})
    assert (await rest(f"GET kv/default?{query}", 410))["reason"] == "not_one_moment"
    assert await listed(rest, f"{query}&consistent=false") == (["old"] * 4, {False})

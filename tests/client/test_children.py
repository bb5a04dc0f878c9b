"""Every view lists the same keys and folders, also when shards begin inside folders."""

import asyncio
import base64
import time
from datetime import UTC, datetime
from urllib.parse import urlencode

import msgpack
import pytest

from kvstore.base.limits import KEY_BYTES_MAX, SCAN_BYTES_MAX
from kvstore.client import Folder, Forbidden, Invalid, SyncClient
from kvstore.client.nesting import writes_allowed
from kvstore.server.api.rest.ranges import LISTING_SCANS_MAX
from tests.operations.folders import expected, names
from tests.server.service.secured import secured, token

LONGEST = b"a/" + b"k" * (KEY_BYTES_MAX - 2)
KEYS = [b"a", b"a/", b"a//", b"a/b::c", b"a/b/c", LONGEST, b"a0", "é→1".encode(), b"\xfe/\x00", b"\xff\xff", b"\xff/x"]
KEYS += [b"big/%04d" % number for number in range(400)]
LEVELS = [(b"", b"/"), (b"a/", b"/"), (b"a", b"::"), (b"", "→".encode()), (b"", b"\xff"), (b"none/", b"/")]


async def fill(api, kv):
    await kv.put_many({key: key[:9] for key in KEYS})
    for at in ("big/0300", "big/0100", "a/b"):
        assert await api.status("root", "POST", "/v1/shards/2/split", json={"at": at}) == 200


async def listed(children):
    return names([child async for child in children])


async def pages(api, who="root", **query):
    while True:
        async with api.request(who, "GET", f"/v1/kv/default?{urlencode(query)}") as response:
            page = await response.json()
        if response.status == 429:
            await asyncio.sleep(page["retry_after_ms"] / 1_000)
            continue
        assert response.status == 200, page
        yield page
        if page["cursor"] is None:
            return
        query["cursor"] = page["cursor"]


async def over_rest(api, who="root", **query):
    found = []
    async for page in pages(api, who, **query):
        entries = [(one, False) for one in page["items"]] + [(one, True) for one in page["folders"]]
        assert len(entries) <= query.get("limit", 1_000)
        keys = [(one["key"].encode() if "key" in one else base64.b64decode(one["key_base64"]), f) for one, f in entries]
        found += sorted(keys, reverse=query.get("reverse") == "true")
    return found


def blocking_views(endpoints, prefix, options):
    with SyncClient(endpoints, token=token("root")) as kv, kv.snapshot() as snapshot:
        in_transaction = kv.transact(lambda txn: names(txn.children(prefix, **options)))
        return names(kv.children(prefix, **options)), names(snapshot.children(prefix, **options)), in_transaction


@pytest.mark.slow
async def test_every_view_lists_the_same():
    async with secured() as api, api.cluster.client(token=token("root")) as kv:
        await fill(api, kv)
        for (prefix, delimiter), reverse in [(level, reverse) for level in LEVELS for reverse in (False, True)]:
            options, right = {"delimiter": delimiter, "reverse": reverse}, expected(KEYS, prefix, delimiter, reverse)
            assert await listed(kv.children(prefix, **options)) == right
            assert await listed(kv.children(prefix, keys_only=True, max_staleness=0.0, **options)) == right
            for place, (key, _) in list(enumerate(right))[:7]:
                assert await listed(kv.children(prefix, after=key, limit=2, **options)) == right[place + 1 : place + 3]
            async with kv.snapshot() as snapshot:
                assert await listed(snapshot.children(prefix, **options)) == right
            assert await kv.transact(lambda txn, p=prefix, o=options: listed(txn.children(p, **o))) == right
            assert await asyncio.to_thread(blocking_views, api.cluster.endpoints, prefix, options) == (right,) * 3
            for limit in (1 + len(right) // 8, 1_000):
                query = {"prefix": prefix, "delimiter": delimiter, "reverse": str(reverse).lower(), "limit": limit}
                assert await over_rest(api, **query) == right
        assert [child.value async for child in kv.children(limit=1)] == [b"a"]
        assert [child.value async for child in kv.children(limit=1, keys_only=True)] == [b""]
        path, accept = "/v1/kv/default?delimiter=/&prefix=%FE", {"Accept": "application/msgpack"}
        async with api.request("root", "GET", path, headers=accept) as response:
            assert msgpack.unpackb(await response.read())["folders"] == [{"key": b"\xfe/"}]


async def test_the_past_and_expired_keys():
    async with secured() as api, api.cluster.client(token=token("root")) as kv:
        await fill(api, kv)
        await kv.put("brief/1", "", ttl=600)
        before = expected([*KEYS, b"brief/1"], b"", b"/")
        async with kv.snapshot() as snapshot, kv.snapshot(prefix="a/") as part:
            await asyncio.sleep(0.05)
            then = datetime.now(UTC)
            await asyncio.sleep(0.05)
            await kv.set_ttl("brief/1", 0.01)
            await kv.put("new/1", "")

            async def expired():
                return await kv.get("brief/1") is None

            await api.cluster.until(expired)
            assert await listed(kv.children()) == expected([*KEYS, b"new/1"], b"", b"/")
            assert await listed(snapshot.children()) == await listed(kv.children(at=then)) == before
            assert await listed(kv.children(at=then, reverse=True)) == before[::-1]
            assert await over_rest(api, delimiter="/", limit=2, snapshot=snapshot.token) == before
            assert await over_rest(api, delimiter="/", limit=2, at=then.isoformat()) == before
            assert [child async for child in part.children()] == [Folder(b"a/")]
            with pytest.raises(Invalid, match="beyond the snapshot"):
                part.children("big/")


async def test_a_transaction_conflicts_with_a_new_child_but_not_with_the_rest_of_a_folder():
    async with secured() as api, api.cluster.client(token=token("root")) as kv:
        await kv.put_many({"d/a/1": "", "d/z": ""})
        for other, attempts in (("d/a/2", 1), ("d/b/1", 2)):
            seen = []

            async def count(txn, other=other, seen=seen):
                seen.append(await txn.children("d/"))
                if len(seen) == 1:
                    with writes_allowed():  # as another caller would
                        await kv.put(other, "")
                txn.put("total", str(len(seen[-1])))

            await kv.transact(count)
            assert len(seen) == attempts
        assert await kv.get("total") == b"3"


async def test_a_transaction_may_stop_at_a_key_of_the_greatest_length():
    async with secured() as api, api.cluster.client(token=token("root")) as kv:
        await kv.put_many({LONGEST: "", "a/z": ""})

        async def list_and_write(txn):
            txn.put("written", "")
            return names(await txn.children(limit=1)), names(await txn.children("a/", after=LONGEST))

        assert await kv.transact(list_and_write) == ([(b"a/", True)], [(b"a/z", False)])


async def test_grants_and_bad_arguments():
    async with secured() as api, api.cluster.client(token=token("root")) as kv:
        await fill(api, kv)
        async with api.cluster.client(token=token("prefix")) as tenant:
            right = expected(KEYS, b"a/", b"/")
            assert await listed(tenant.children("a/")) == right
            assert await over_rest(api, "prefix", prefix="a/", delimiter="/") == right
            with pytest.raises(Forbidden):
                await listed(tenant.children())
        assert await api.status("prefix", "GET", "/v1/kv/default?delimiter=/") == 403
        for query in ("delimiter=", "delimiter=/&count=true", "delimiter=/&cursor=x"):
            assert await api.status("root", "GET", f"/v1/kv/default?{query}") == 400
        for options in ({"delimiter": ""}, {"after": "b"}, {"at": datetime.now(UTC), "max_staleness": 1}):
            with pytest.raises(Invalid):
                kv.children("a/", **options)


@pytest.mark.medium
async def test_a_rest_page_is_bounded_and_a_rate_limit_only_shortens_it():
    async with secured() as api, api.cluster.client(token=token("root")) as kv:
        keys = [b"f/%03d/%02d" % (folder, key) for folder in range(LISTING_SCANS_MAX + 2) for key in range(16)]
        await kv.put_many(dict.fromkeys(keys, b""))
        await kv.put_many({b"v/%02d" % number: bytes(100_000).replace(b"\0", b"v") for number in range(25)})
        patient = {"delimiter": "/", "timeout_ms": 60_000}
        assert [len(page["folders"]) async for page in pages(api, prefix="f/", **patient)] == [LISTING_SCANS_MAX, 2]
        sizes = [len(page["items"]) async for page in pages(api, prefix="v/", **patient)]
        assert sum(sizes) == 25
        assert max(sizes) <= SCAN_BYTES_MAX // 100_000 + 1

        assert await api.status("root", "PATCH", "/v1/keyspaces/default", json={"rate_limit": 60}) == 200
        for node in api.cluster.nodes.values():
            await node.admin.policy.refresh(10)
        began = time.monotonic()
        assert await over_rest(api, "reader", prefix="f/", **patient) == expected(keys, b"f/", b"/")
        assert time.monotonic() - began > 0.5, "each scan is charged"

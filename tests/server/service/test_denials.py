"""A refusal names the key that lacked a grant, and the grant that would allow it."""

import ast
import random
import re

import pytest

from kvstore import operations as ops
from kvstore.base.errors import Forbidden
from kvstore.base.key_ranges import key_after
from kvstore.base.text import without_keys
from kvstore.server.meta.policy import Grant
from kvstore.server.service.denials import lacks_grant
from kvstore.server.service.principal import Principal
from tests.server.service.audit_file import audit_text
from tests.server.service.secured import ask, frame, secured, token

NEEDS = "it needs the grant"


@pytest.mark.parametrize(
    ("need", "text"),
    [
        (("write", b"a/1", None), "write the key 'a/1'; it needs the grant 'shop:write:a/1', or a wider one"),
        (("read", b"\xff", None), r"read the key b'\xff'; it needs the grant b'shop:read:\xff', or a wider one"),
        (("read", b"a/", b"a0"), f"read all keys with the prefix 'a/'; {NEEDS} 'shop:read:a/', or a wider one"),
        (("read", b"ab", b"ad"), f"read the whole range from 'ab' to 'ad'; {NEEDS} 'shop:read:a', or a wider one"),
        (("read", b"a", b""), "read the whole range from 'a' to the end; it needs the grant 'shop:read'"),
        (("admin", b"", b""), "administer the whole keyspace; it needs the grant 'shop:admin'"),
        (("write", None, None), f"write any key of the keyspace; {NEEDS} 'shop:write', with or without a prefix"),
    ],
)
def test_the_message(need, text):
    assert lacks_grant("shop", need).message == f"the caller has no grant to {text}"


def test_the_named_grant_suffices_and_the_audit_log_gets_no_key():
    rng = random.Random(1)
    parts = [b"Q", b"Z", b"'", b'"', b"\\", b"\0", b"\xff", b"\n", "É".encode(), b"Q" * 199, b"\xff" * 300]
    for _ in range(500):
        start, end = sorted(b"".join(rng.choices(parts, k=rng.randrange(1, 4))) for _ in range(2))
        end = rng.choice([end, b"", None, key_after(start)])
        message = lacks_grant("shop", ("read", start, end)).message
        grant = ast.literal_eval(re.search(r"; it needs the grant (.*?)(, or a wider one)?$", message)[1])
        prefix = (grant if isinstance(grant, bytes) else grant.encode()).removeprefix(b"shop:read").removeprefix(b":")
        operation = ops.Get(0, start) if end is None else ops.Count(0, start, end)
        assert Principal("p", grants=[Grant("shop", "read", prefix)]).allows("shop", [operation]), message
        assert re.fullmatch(r"[a-z ]+\(hidden\)", without_keys(message))
        assert len(message) < 3_000


@pytest.mark.medium
async def test_each_call_of_a_client_gets_its_own_key(tmp_path):
    async with secured(audit_log=tmp_path / "audit") as api, api.cluster.client(token=token("prefix")) as kv:
        assert await api.status("root", "POST", "/v1/shards/2/split", json={"at": "index/hidden"}) == 200

        async def writes_an_index(txn):
            txn.put("a/1", "")
            txn.put("index/1", "")

        async def scan():
            return [item async for item in kv.scan(prefix="index/")]

        async def watch():
            async with kv.watch(prefix="index/") as events:
                await anext(aiter(events))

        for call, grant in (
            (lambda: kv.get("index/1"), "read:index/1"),
            (lambda: kv.incr("index/1"), "write:index/1"),
            (lambda: kv.transact(writes_an_index), "write:index/1"),
            (lambda: kv.batch([ops.Put(0, b"a/1", b""), ops.Delete(0, b"index/1")]), "write:index/1"),
            (lambda: kv.delete_range(prefix="index/"), "write:index/"),
            (lambda: kv.delete_range(all=True), "write"),
            (scan, "read:index/"),
            (watch, "read:index/"),
        ):
            with pytest.raises(Forbidden, match=f"it needs the grant 'default:{grant}'") as raised:
                await call()
            assert "hidden" not in raised.value.message
        stored, *refused = await kv.put_many(dict.fromkeys(["a/1", "index/1", "index/2"], ""), return_exceptions=True)
        assert isinstance(stored, int)
        assert [f"key 'index/{n}'" in error.message for n, error in enumerate(refused, 1)] == [True, True]
        audited = [line for line in audit_text(tmp_path / "audit").splitlines() if '"forbidden"' in line]
        assert audited and "index" not in str(audited)


@pytest.mark.medium
async def test_rest_names_the_grant_and_a_frame_names_no_unknown_keyspace():
    async with secured() as api:
        assert await api.status("root", "POST", "/v1/shards/2/split", json={"at": "b/hidden"}) == 200
        for who, method, path, grant in (
            ("prefix", "PUT", "kv/default/b%2F1", "default:write:b/1"),
            ("prefix", "GET", "kv/default?prefix=b/", "default:read:b/"),
            ("prefix", "GET", "watch/default?prefix=b/", "default:read:b/"),
            ("prefix", "GET", "workflows/default", "default:read:workflows/"),
            ("reader", "POST", "leases/default?ttl=10", "default:write"),
            ("stranger", "DELETE", "kv/default/b/%FF", r"default:write:b/\xff"),
            ("stranger", "GET", "kv/missing/b", "missing:read:b"),
            ("stranger", "POST", "snapshots/default", "default:read"),
            ("stranger", "PUT", "restore/default", "default:admin"),
        ):
            async with api.request(who, method, f"/v1/{path}") as response:
                detail = (await response.json())["detail"]
            assert (response.status, f"'{grant}'" in detail, "hidden" in detail) == (403, True, False), detail
        async with api.stream("stranger") as socket:
            assert "'KEYSPACE:read:a'" in (await ask(socket, frame(ops.Get(0, b"a")))).message

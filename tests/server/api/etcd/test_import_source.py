"""`kvctl import --from-etcd` against a source that returns malformed responses."""

import json
import random
from contextlib import asynccontextmanager
from types import SimpleNamespace

import msgspec
import pytest
from aiohttp import test_utils, web

from kvstore.cli.transfer import etcd_source
from kvstore.cli.transfer.etcd_source import EtcdSource
from kvstore.remote.failure import CommandFailed

KEY = {"key": "YQ==", "create_revision": "2", "mod_revision": "3", "version": "2", "value": "Yg==", "lease": "-7"}
VALID = {  # for every route
    "header": {"revision": "3", "cluster_id": str(2**64 - 1)},
    "kvs": [KEY],
    "more": True,
    "count": "2",
    "leases": [{"ID": "-7"}],
    "ID": "-7",
    "grantedTTL": "60",
    "token": "abc.1",
    "message": "etcdserver: invalid auth token",
}
ODD = [None, True, -1, 1.5, 2**64, -(2**64), str(2**63 - 1), "9" * 30, "1e30", "", "=", "\ud800", "a\r\nb", [], {}]


def mutate(rng, value):
    if rng.random() < 0.05:
        return rng.choice(ODD)
    if isinstance(value, dict):
        return {name: mutate(rng, one) for name, one in value.items() if rng.random() > 0.01}
    return [mutate(rng, one) for one in value] if isinstance(value, list) else value


def source_that_returns(status, body):
    async def chunks():
        yield body

    @asynccontextmanager
    async def post(*_, **__):
        yield SimpleNamespace(status=status, content=SimpleNamespace(iter_any=chunks))

    return EtcdSource(SimpleNamespace(url="source", login=dict), SimpleNamespace(post=post))


async def test_a_random_response_is_refused_or_can_be_imported():
    rng, outcomes = random.Random(1), set()
    for _ in range(1_500):
        body = bytearray(json.dumps(mutate(rng, VALID)).encode())
        if rng.random() < 0.2:
            at = rng.randrange(len(body))
            body[at : at + rng.randrange(4)] = rng.choice([rng.randbytes(2), b"[" * 5_000])
        source = source_that_returns(rng.choice([200] * 8 + [401, 503]), body)
        try:
            page = await source.page(b"", b"", 3)
            leases = await source.lease_ids()
            seconds = await source.granted_seconds(leases)
        except CommandFailed as failed:
            outcomes.add(failed.code)
        else:
            outcomes.add("OK")
            msgspec.msgpack.encode((page.header.revision, page.kvs, leases, [1_000 * ttl for ttl in seconds]))
            assert all(one.key for one in page.kvs), "the copy would start again after an empty key"
    assert outcomes == {"OK", "BAD_RESPONSE", "TOKEN_EXPIRED", "UNREACHABLE"}


@pytest.mark.parametrize("token", ["a\r\nb: c", "a\n"])
async def test_a_token_that_is_no_header_value_is_refused(token):
    async def respond(_):
        return web.json_response(VALID | {"token": token})

    async with test_utils.RawTestServer(respond) as server:
        url = f"http://127.0.0.1:{server.port}"
        options = SimpleNamespace(url=url, login=lambda: {"name": "root"}, ssl_context=lambda: None)
        async with etcd_source.open_source(options, 60) as source:
            with pytest.raises(CommandFailed) as caught:
                await source.count(b"", b"")
    assert caught.value.code == "BAD_RESPONSE"

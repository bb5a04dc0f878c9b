"""A cluster with authentication on, and one token for each kind of principal."""

from contextlib import asynccontextmanager

import aiohttp
import msgspec
from msgspec.structs import replace

from kvstore import operations
from kvstore.base.limits import STREAM_PROTOCOL
from kvstore.operations.etcd import NestedTxn, has_writes
from kvstore.server.meta.policy import Credential, Grant, hash_token
from kvstore.wire import stream
from tests.node.serving import running, url


def token(name):
    return f"secret-token-of-{name}"


def bearer(name):
    return {"Authorization": f"Bearer {token(name)}"} if name else {}


def credential(name, *grants, **fields):
    return Credential(name, grants, token_hash=hash_token(token(name)), **fields)


CREDENTIALS = {
    one.name: one
    for one in (
        credential("admin", role="admin"),
        credential("monitor", role="monitor"),
        credential("owner", Grant("default", "admin")),
        credential("writer", Grant("default", "write")),
        credential("reader", Grant("default", "read")),
        credential("prefix", Grant("default", "admin", b"a/")),
        credential("stranger", Grant("other", "admin")),
    )
}


class Secured:
    def __init__(self, cluster, http):
        self.cluster = cluster
        self.http = http

    async def set_credentials(self, credentials):
        policy = self.cluster.nodes[await self.cluster.leader(1)].admin.policy
        await policy.refresh(10)
        await policy.change(lambda old: replace(old, credentials=credentials))
        for node in self.cluster.nodes.values():
            await node.admin.policy.refresh(10)

    def request(self, who, method, path, *, node="n1", headers=(), **options):
        return self.http.request(method, url(self.cluster, node, path), headers=bearer(who) | dict(headers), **options)

    async def status(self, who, method, path, **options):
        async with self.request(who, method, path, **options) as response:
            return response.status

    async def get(self, who, path, **options):
        async with self.request(who, "GET", path, raise_for_status=True, **options) as response:
            return await response.json()

    @asynccontextmanager
    async def stream(self, who, node="n1", headers=()):
        address = url(self.cluster, node, "/v1/stream")
        async with self.http.ws_connect(address, headers=bearer(who) | dict(headers)) as socket:
            await ask(socket, stream.Hello(STREAM_PROTOCOL))
            yield socket


async def ask(socket: aiohttp.ClientWebSocketResponse, request):
    await socket.send_bytes(stream.encode([request]))
    return stream.decode_replies(await socket.receive_bytes(timeout=20))[0]


def frame(operation, shard=2, **fields):
    raw = msgspec.Raw(operations.encode([operation]))
    if isinstance(operation, operations.ReadOperation) and not (type(operation) is NestedTxn and has_writes(operation)):
        return stream.Read(1, shard, 1, 5_000, stream.LINEARIZABLE, raw, **fields)
    return stream.Mutate(1, shard, 1, 5_000, b"", 0, 0, raw, **fields)


@asynccontextmanager
async def secured(nodes=1, **settings):
    async with running(nodes, root_tokens=(token("root"),), **settings) as (cluster, http):
        api = Secured(cluster, http)
        await api.set_credentials(CREDENTIALS)
        yield api

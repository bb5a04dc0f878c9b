"""Grants for watches and history operations, and the memory of a connection that never reads."""

import asyncio

import pytest

from kvstore import operations as ops
from kvstore.base.errors import Code
from kvstore.server.api.stream.session import StreamSession
from kvstore.server.api.stream.watches import OUT_BYTES_MAX
from kvstore.server.meta.policy import Grant
from kvstore.server.service.principal import Principal
from kvstore.wire import stream
from tests.server.service.secured import ask, credential, secured


def operations_on(key):
    reads = [ops.GetTtl(0, key), ops.GetAt(0, key, 1), ops.KeyHistory(0, key)]
    reads += [kind(0, key, key + b"z") for kind in (ops.ScanKeys, ops.Count, ops.ScanTtls)]
    reads.append(ops.ReadChanges(0, b"a/", [(b"a/", 0)], key + b"z"))
    timed = ops.TimedPut(0, key, b"", 1)
    writes = [
        timed,
        ops.Batch(0, [timed]),
        ops.TimedCas(0, key, b"", 0, None, 1),
        ops.Incr(0, key, 1),
        ops.SetTtl(0, key, 1),
    ]
    return [(one, False) for one in reads] + [(one, True) for one in writes]


@pytest.mark.parametrize("access", ["read", "write"])
def test_operations_stay_within_the_grant(access):
    principal = Principal("p", grants=[Grant("shop", access, b"a/")])
    for operation, write in operations_on(b"a/k"):
        assert principal.allows("shop", [operation]) == (access == "write" or not write)
    for operation, _ in operations_on(b"b/k"):
        assert not principal.allows("shop", [operation])
    whole = Principal("p", grants=[Grant("shop", access)])
    assert not whole.allows("shop", [ops.TimedRestore(0, b"", 1, [], [])])


async def refusal_from(socket):
    while True:
        for frame in stream.decode_replies(await socket.receive_bytes(timeout=20)):
            if isinstance(frame, stream.Refused):
                return frame.code


async def test_a_watch_needs_its_grant_for_as_long_as_it_is_open():
    async with secured() as api, api.stream("prefix") as narrowed, api.stream("reader") as revoked:
        for keyspace, end in ("default", b"b"), ("missing", b"a0"):
            assert (await ask(narrowed, stream.Watch(1, keyspace, b"a/", end))).code == Code.FORBIDDEN
        for socket in (narrowed, revoked):
            assert isinstance(await ask(socket, stream.Watch(1, "default", b"a/", b"a0")), stream.Watching)
        await api.set_credentials({"prefix": credential("prefix", Grant("default", "read", b"a/b"))})
        assert await refusal_from(narrowed) == Code.FORBIDDEN
        assert await refusal_from(revoked) == Code.UNAUTHENTICATED


async def test_a_blocked_connection_buffers_little_and_then_catches_up(monkeypatch):
    take, blocked = StreamSession.take, {}
    async with secured() as api, api.stream("reader") as socket, asyncio.timeout(60):
        await ask(socket, stream.Watch(1, "default", b"", b"", credit=1 << 60))
        monkeypatch.setattr(StreamSession, "take", lambda session: blocked.setdefault(session))
        for n in range(24):
            assert await api.status("writer", "PUT", f"/v1/kv/default/{n}", data=bytes(400_000)) < 300
        (session,) = blocked
        assert OUT_BYTES_MAX <= session.out_bytes < OUT_BYTES_MAX + 500_000
        keys = []
        while len(keys) < 24:
            for frame in stream.decode_replies(take(session) or b"\x90"):
                keys += [int(one.key) for delta in stream.decode_deltas(frame.deltas) for one in delta.changes]
            await asyncio.sleep(0.001)
        monkeypatch.undo()
        assert keys == list(range(24))

"""No route, frame or etcd call shows a key outside the caller's grants. A new one is covered without a change here."""

import asyncio
import base64
import logging
import os
from contextlib import asynccontextmanager, suppress
from typing import get_args
from urllib.parse import unquote_to_bytes

import msgspec
import pytest
from msgspec.structs import asdict, replace

from kvstore import operations as ops
from kvstore.base.errors import DamagedRecord, Invalid
from kvstore.base.shards import keyspace_prefix
from kvstore.operations import two_phase
from kvstore.server.api.etcd.transport.gateway import _ENDLESS
from kvstore.server.api.routes import ROUTES
from kvstore.server.meta.policy import Grant
from kvstore.server.placement import large_groups
from kvstore.server.placement.execution.split_point import SAMPLE_KEYS_MIN, find_balance
from kvstore.wire import stream
from tests.server.api.etcd.gateway_support import all_methods
from tests.server.service.access_samples import FOR_NODES, OPERATIONS, OPTIONS
from tests.server.service.secured import CREDENTIALS, ask, bearer, credential, frame, secured, token

pytestmark = pytest.mark.slow

MARKER = b"Zq7xJvWk"  # in every foreign key, from its second byte on
VALUE = b"a-foreign-value"
BEFORE, AFTER, GROUP, LAST = b"0" + MARKER, b"b" + MARKER, b"{" + MARKER + b"}", b"~" + MARKER
CALLERS = {
    "prefix": credential("prefix", Grant("default", "admin", b"a/"), Grant("etcd", "admin", b"a/")),
    "stranger": CREDENTIALS["stranger"],
    "monitor": CREDENTIALS["monitor"],
    "both": credential("both", Grant("default", "write", b"a/"), role="monitor"),
}
LEASE = 7  # as in the samples; it is the `prefix` credential's, but holds a foreign key
QUERIES = ("", "prefix=a/", "prefix=a/&limit=1", "prefix=a/&reverse=true", "prefix=a/&count=true", "keys=true")
QUERIES += ("prefix=a/&initial=true", "prefix=a/&delimiter=/", "limit=1", "member=n2", "keyspace=default")


def encodings(secret):
    yield from (secret, secret.hex().encode(), secret.hex().upper().encode())
    for skipped in range(3):  # base64 depends on the offset
        whole = secret[skipped:][: (len(secret) - skipped) // 3 * 3]
        yield from (base64.b64encode(whole), base64.urlsafe_b64encode(whole))


def shows_marker(data):
    unquoted = unquote_to_bytes(data)
    return any(form in data or form in unquoted for form in (MARKER[:5], *encodings(MARKER)))


async def read_for_a_while(request):
    """The status, the headers and the body, or a stream's first events."""
    async with request as response:
        data = b"%d %r" % (response.status, response.raw_headers)
        with suppress(TimeoutError):
            async with asyncio.timeout(0.1 if response.content_type == "text/event-stream" else 1) as scope:
                if response.url.path == "/v1/events" and response.status == 200:
                    scope.reschedule(None)
                while b"event: beat" not in data and (chunk := await response.content.readany()):
                    data += chunk
        return data


@asynccontextmanager
async def marked_cluster(monkeypatch):
    """Foreign keys as bounds, in a large group, under a lock and a lease, and in the reports of other programs."""
    monkeypatch.setattr(large_groups, "KEY_GROUP_REPORTED_BYTES", 10_000)
    async with secured(2, etcd_listen=("127.0.0.1:0",)) as api, api.cluster.client(token=token("root")) as kv:
        await api.set_credentials(CALLERS)
        async with api.cluster.client(token=token("prefix")) as own:
            await own.put_many({b"a/%d" % number: b"1" for number in range(9)})
        async with api.stream("root", await api.cluster.leader(2)) as socket:
            await ask(socket, frame(ops.leases.GrantLease(0, LEASE, 600_000, "prefix")))
        await kv.put(AFTER + b"/leased", VALUE, lease=LEASE)
        await kv.put_many(dict.fromkeys([BEFORE, AFTER, LAST], VALUE) | {GROUP + b"1": VALUE * 1_000})
        assert await api.status("root", "PUT", "/v1/keyspaces/etcd", json={"kind": "etcd"}) == 200
        async with api.cluster.client(token=token("root"), keyspace="etcd") as etcd:
            await etcd.put_many({BEFORE: VALUE, b"a/1": b"1", AFTER: VALUE})
        await read_for_a_while(api.request("root", "GET", "/v1/events"))  # the event log has its first sample
        for key in (LAST, GROUP, AFTER, b"a/5", BEFORE):
            assert await api.status("root", "POST", "/v1/shards/2/split", json={"at": key.decode()}) == 200
        await kv.txn([], [ops.Put(0, b"a/7", b"2"), ops.Put(0, AFTER, VALUE), ops.Put(0, BEFORE, VALUE)])
        problem = report_problems(api, monkeypatch)
        report = {"location": "/archive", "interval_seconds": 60, "keyspaces": [], "prune_error": problem}
        assert await api.status("root", "POST", "/v1/archives", json=report) == 200

        async def has_events():
            return shows_marker(repr(api.cluster.nodes["n1"].admin.observation.events(0)).encode())

        await api.cluster.until(has_events)
        yield api, await kv.routes()


def report_problems(api, monkeypatch):
    """Make a failed split by load and a standby's problem appear in the reports, and return the former's message."""
    with pytest.raises(Invalid) as refused:
        descriptor = api.cluster.nodes["n1"].multiraft.core.replicas[2].state.descriptor
        find_balance([BEFORE] * SAMPLE_KEYS_MIN, replace(descriptor, end=keyspace_prefix(2)))
    text = refused.value.message
    operator = {"id": 1, "kind": "split", "shard": 2, "reason": "", "state": "failed", "error": text, "steps": []}
    operator |= {"age_seconds": 1, "seconds": 1, "history": [{"seconds": 1, "event": f"refused: {text}"}]}

    def amend(owner, name, change):
        async def amended():
            return change(await real())

        real = getattr(owner, name)
        monkeypatch.setattr(owner, name, amended)

    admin = api.cluster.nodes["n1"].admin
    amend(admin.placement, "operators", lambda rows: [*rows, operator])
    amend(admin.observation, "census", lambda census: census | {"operators": [operator]})
    amend(admin.sites, "describe", lambda standby: standby | {"problem": text, "following": {"problem": text}})
    return text


async def lock(api, route):
    """Leave a prepared transaction that writes a foreign key and one of the tenant's."""
    node = api.cluster.nodes[await api.cluster.leader(route.id)]
    attempt = two_phase.Attempt(os.urandom(16), BEFORE, 0, node.multiraft.core.replicas[route.id].stamp_now())
    txn = ops.Txn(0, [], [ops.Put(0, BEFORE, VALUE), ops.Put(0, b"a/4", VALUE)])
    prepare = frame(two_phase.Prepare(0, route.start, route.end, attempt, txn), route.id)
    prepare.version = route.version
    router = node.admin.sites._router
    assert type((await router.send(1, txn, prepare)).results[0]) is two_phase.Prepared


async def http_answers(api, who, *, methods=None):
    async def call(route, query):
        path = route.path.format(keyspace="default", key="a/4", id=LEASE, name="n1", node="n1")
        options = OPTIONS.get(route.name, {}) if not query else {}
        headers = {"Kv-Timeout-Ms": "300"}
        request = api.request(who, route.method, f"{path}?{query}", headers=headers, **options)
        return f"{route.name} {query}", await read_for_a_while(request)

    answers = {}
    for route in ROUTES.values():
        if methods is None or route.method in methods:
            answers.update(await asyncio.gather(*[call(route, query) for query in QUERIES]))
    return answers


async def stream_answers(api, who, routes):
    """Each operation goes to every shard on every node, with the real version and an outdated one."""
    samples = [one for one, _ in OPERATIONS if one not in FOR_NODES]
    samples += [ops.leases.InspectLease(0, LEASE, 100), ops.ReadChanges(0, b"a/7", [(b"a/", 0)], b"a0")]
    samples += [ops.Scan(0, b"a/5", b"a0"), ops.Txn(0, [], []), ops.DeletePage(0, b"a/8", b"a0")]
    requests = [stream.Ping(1), stream.GetRoutes(1), stream.Gets(1, 1, [b"a/1", b"a/7"])]
    requests += [stream.Writes(1, 1, 300, b"", 0, 0, frame(ops.Put(0, b"a/7", b"")).operations)]
    for operation in sorted(samples, key=lambda one: type(one) is ops.leases.RevokeLease):
        for shard, version in [(999, 1), (2, 1), *[(one.id, one.version) for one in routes]]:
            requests.append(request := replace(frame(operation, shard, keyspace=1), version=version, timeout_ms=300))
            if type(operation) is ops.ReadChanges:
                requests.append(stream.Poll(**asdict(request)))
        requests.append(replace(request, forward=True))
    requests.append(stream.Watch(1, "default", b"a/", b"a0", initial=True, previous=True, progress=True))
    assert set(map(type, requests)) | {stream.Hello, stream.Credit, stream.Cancel} == set(get_args(stream.Request))
    answers = {}
    for node in api.cluster.nodes:
        async with api.stream(who, node) as socket:
            waiting = {number: replace(one, id=number) for number, one in enumerate(requests, 1)}
            await socket.send_bytes(stream.encode(list(waiting.values())))
            while waiting:
                for reply in stream.decode_replies(await socket.receive_bytes(timeout=20)):
                    answers[f"{node} {len(answers)} {requests[reply.id - 1]}"] = msgspec.msgpack.encode(reply)
                    if type(reply) is not stream.Watching and getattr(reply, "progress", True):
                        waiting.pop(reply.id, None)
    return answers


async def etcd_answers(api, who, *, routes=None):
    def encoded(key):
        return base64.b64encode(key).decode()

    async def call(route, body):
        address = f"http://{api.cluster.etcd_address().removeprefix('http://')}/v3/{route}"
        with suppress(TimeoutError):
            async with asyncio.timeout(3 if route in _ENDLESS else None):
                return f"{route} {body}", await read_for_a_while(api.http.post(address, json=body, headers=bearer(who)))
        return f"{route} {body}", b""  # it has nothing to say yet

    ranges = [{"key": encoded(start), "range_end": encoded(end)} for start, end in ((b"a/", b"a0"), (b"\0", b"\0"))]
    bodies = [{}, *ranges, *[{"create_request": one | {"start_revision": 1}} for one in ranges], {"name": "YQ=="}]
    routes = routes or [route for method in all_methods() for route in method.routes]
    return dict(await asyncio.gather(*[call(route, body) for route in routes for body in bodies]))


def leaks(answers):
    return sorted(name for name, data in answers.items() if shows_marker(data))


async def test_no_answer_shows_a_foreign_key(monkeypatch, caplog):
    caplog.set_level(logging.INFO)
    async with marked_cluster(monkeypatch) as (api, routes):
        assert not shows_marker(caplog.text.encode())
        for who in CALLERS:
            await lock(api, routes[1])
            answers = await stream_answers(api, who, routes) | await http_answers(api, who)
            assert leaks(answers | await etcd_answers(api, who)) == [], who
        assert not shows_marker(caplog.text.encode())

        for node in api.cluster.nodes.values():
            replicas = node.multiraft.core.replicas
            replicas[routes[2].id].fail(f"apply failed: {KeyError(AFTER)!r}")
            replicas[2].report_damage(DamagedRecord(f"the data record {BEFORE!r} is damaged"))
        for who in CALLERS:
            answers = await stream_answers(api, who, routes[2:3]) | await http_answers(api, who, methods={"GET"})
            assert leaks(answers) == [], who
        assert VALUE.decode() not in caplog.text
        assert "secret-token" not in caplog.text

        # The control: root gets the markers, so the cluster has them and the search finds them.
        shown = {name.split()[1] for name in leaks(await http_answers(api, "root", methods={"GET"}))}
        names = ("routes", "shards", "status", "operators", "events", "archives", "standby")
        assert shown >= {f"/v1/{name}" for name in names}
        assert leaks(await stream_answers(api, "root", routes[:1]))
        assert leaks(await etcd_answers(api, "root", routes=["kv/range"]))  # alone, or root would delete the keys

"""Queues over HTTP, on a real node with authentication, beside the library's producers and consumers."""

import asyncio
import secrets
from collections import Counter
from urllib.parse import quote

import msgpack
import pytest
import pytest_asyncio
from yarl import URL

from kvstore.queues.partition import Partition
from kvstore.recipes import Queue, QueueCounts
from kvstore.server.api.rest.queue_store import QueueStore
from kvstore.server.api.rest.watch import WatchEndpoint
from kvstore.server.meta.policy import Grant
from tests.node.serving import url
from tests.server.service.secured import CREDENTIALS, bearer, credential, secured, token

pytestmark = [pytest.mark.medium, pytest.mark.asyncio(loop_scope="module")]

EMPTY = QueueCounts(0, 0, 0, 0)


class Remote:
    """One queue, over HTTP. `library` is the same queue in Python."""

    def __init__(self, api, name, keyspace="default", kv=None):
        self.api, self.name, self.keyspace = api, name, keyspace
        self.path = f"/v1/queues/{keyspace}/{quote(name, safe='')}"
        self.library = Queue(kv or api.kv, name)

    async def call(self, suffix="", *, method="POST", who="root", key=None, path=None, node="n1", **options):
        address = URL(url(self.api.cluster, node, (path or self.path) + suffix), encoded=True)
        headers = bearer(who) | ({"Idempotency-Key": key} if key else {})
        async with self.api.http.request(method, address, headers=headers, **options) as response:
            return response.status, await response.json(content_type=None)

    async def ok(self, suffix="", **options):
        status, body = await self.call(suffix, **options)
        assert status == 200, body
        return body

    async def settle(self, action, message, query="", key=None, **fields):
        return await self.call(f"/{action}{query}", json={"receipt": message["receipt"], **fields}, key=key)

    async def txn(self, *then, key=None, who="root", **body):
        return await self.call(path=f"/v1/txn/{self.keyspace}", json={"then": then, **body}, key=key, who=who)

    async def waiters(self, count, query="", **options):
        tasks = [asyncio.create_task(self.call(f"/claim?wait=60{query}", **options)) for _ in range(count)]
        await until(lambda: sum(len(one._waiters) for one in consumers(self.api)) >= count)
        return tasks


def consumers(api):
    routes = api.cluster.nodes["n1"].http.runners[-1].app.router.routes()
    claim = next(route for route in routes if route.resource.canonical.endswith("/claim"))
    return list(claim.handler.__self__.claims._consumers.values())


async def until(condition):
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def api():
    async with secured() as api, api.cluster.client(token=token("root")) as api.kv:
        assert await api.status("root", "POST", "/v1/shards/2/split", json={"at": "wide/{queue-02"}) == 200
        yield api


@pytest.fixture
def queue(api):
    return Remote(api, f"a/{secrets.token_hex(4)} {{é}}")


async def tenant(api, **limits):
    name = f"t{secrets.token_hex(4)}"
    assert await api.status("root", "PUT", f"/v1/keyspaces/{name}") == 200
    remote = Remote(api, "q", name)
    await remote.ok(data=b"first")
    assert await api.status("root", "PATCH", f"/v1/keyspaces/{name}", json=limits) == 200
    return remote


async def test_python_and_http_share_a_queue(queue):
    assert await queue.call("/claim") == (204, None)
    added = await queue.ok(data=b"\xff\x00")
    received = await queue.library.claim(0)
    assert (received.id, received.value, added["created"]) == (added["id"], b"\xff\x00", True)
    await queue.library.nack(received, delay=0)
    await queue.library.enqueue("héllo")
    await queue.ok(data=b"")
    await queue.ok("?delay=600", data=b"later")
    binary, text, empty = [await queue.ok("/claim") for _ in range(3)]
    assert (binary["value_base64"], binary["attempt"], text["value"], empty["value"]) == ("/wA=", 2, "héllo", "")
    assert await queue.ok(method="GET") == {"ready": 0, "delayed": 1, "claimed": 3, "dead": 0}
    for message in (binary, text, empty):
        assert await queue.settle("ack", message) == (200, {"id": message["id"], "deleted": True})
    assert await queue.settle("ack", text) == (200, {"id": text["id"], "deleted": False})
    assert await queue.library.counts() == QueueCounts(0, 1, 0, 0)


async def test_messagepack_has_binary_values(api, queue):
    packed = {"Content-Type": "application/msgpack", "Accept": "application/msgpack"}
    body = msgpack.packb({"then": [{"op": "enqueue", "queue": "packed", "value": b"\xff"}]})
    assert await api.status("root", "POST", "/v1/txn/default", data=body, headers=packed) == 200
    async with api.request("root", "POST", "/v1/queues/default/packed/claim", headers=packed) as response:
        assert msgpack.unpackb(await response.read())["value"] == b"\xff"


async def test_order_and_deduplication_across_shards(api):
    queue, values = Remote(api, "wide"), [f"{key}{number}" for number in range(2) for key in "abcdefgh"]
    ids = [(await queue.ok(f"?partitions=4&key={one[0]}&dedup_id={one}", data=one))["id"] for one in values]
    assert {int(one[:2], 16) < 2 for one in ids} == {True, False}
    assert await queue.ok("?dedup_id=a0", data="again") == {"id": ids[0], "created": False}
    assert await queue.library.enqueue("again", dedup_id="b0") == ids[1]
    keyed = [await queue.ok(f"?key={one}&dedup_id=new", data="", key=one) for one in "abcdefgh"]
    assert [await queue.ok(f"?key={one}&dedup_id=new", data="", key=one) for one in "abcdefgh"] == keyed
    assert (await queue.ok(method="GET"))["ready"] == 17
    received = [(await queue.ok("/claim"))["value"] for _ in range(17)]
    assert sorted(filter(None, received), key=lambda one: one[0]) == sorted(values)
    assert (await queue.call("?partitions=2", data=""))[0] == 400


async def test_a_settlement_has_the_settings_of_its_claim(queue):
    await queue.ok(data="m")
    for attempt in range(1, 8):
        message = await queue.ok("/claim?max_attempts=7&backoff=0&visibility=500")
        assert (await queue.settle("extend", message))[1]["visibility"] == 500
        assert (await queue.settle("nack", message, error="no"))[1]["retried"] == (attempt < 7)
    [letter] = await queue.library.dead_letters()
    assert (letter.attempts, letter.error) == (7, "no")


async def test_a_replaced_claim_settles_nothing_and_fences_nothing(api, queue):
    await queue.ok(data="m")
    old = await queue.ok("/claim")

    def fenced(message):
        return api.status("root", "PUT", "/v1/kv/default/fenced", params={"fence": message["fence"]}, data="")

    assert await fenced(old) == 200
    await queue.settle("extend", old, "?visibility=0.001")
    new = await queue.ok("/claim?wait=30")
    for action in ("ack", "nack", "extend"):
        status, problem = await queue.settle(action, old)
        assert (status, problem["reason"]) == (412, "fence_lost")
    assert (await fenced(old), await fenced(new), new["attempt"]) == (412, 200, 2)
    assert (await Remote(api, "another").settle("ack", new))[0] == 400


async def test_dead_letters(queue):
    ids = [(await queue.ok(data=str(number) * 600_000))["id"] for number in range(3)]
    ids += [(await queue.ok(data="small"))["id"] for _ in range(2)]
    for _ in ids:
        await queue.settle("nack", await queue.ok("/claim"), retry=False, error="e" * 5_000)
    pages = [await queue.ok("/dead", method="GET")]
    pages.append(await queue.ok(f"/dead?cursor={pages[0]['cursor']}", method="GET"))
    assert [[one["id"] for one in page["letters"]] for page in pages] == [ids[:2], ids[2:]]
    assert (pages[1]["cursor"], len(pages[1]["letters"][0]["error"])) == (None, 1_024)
    assert (await queue.ok("/dead?limit=1", method="GET"))["cursor"] == ids[0]
    assert [(await queue.call(one))[0] for one in ("/purge", "/requeue", f"/purge?all=true&id={ids[0]}")] == [400] * 3
    assert [await queue.ok(f"/requeue?id={ids[4]}") for _ in range(2)] == [{"requeued": 1}, {"requeued": 0}]
    assert await queue.ok("/purge?all=true") == {"purged": 4}
    assert (await queue.ok("/claim"))["attempt"] == 1


async def test_a_keyed_request_is_applied_once(queue):
    await queue.ok("?partitions=8", data="first")
    await queue.settle("ack", await queue.ok("/claim"))
    added = await asyncio.gather(*(queue.ok(data="m", key="k") for _ in range(6)))
    assert added == [{"id": added[0]["id"], "created": True}] * 6
    assert (await queue.call(data="another", key="k"))[0] == 400
    for action, result in (("nack", "retried"), ("ack", "deleted")):
        message = await queue.ok("/claim?backoff=0")
        await queue.settle("extend", message, "?visibility=99")  # so that the settlement needs a second transaction
        answers = await asyncio.gather(*(queue.settle(action, message, key="k") for _ in range(4)))
        answers.append(await queue.settle(action, message, key="k"))
        assert answers == [(200, {"id": message["id"], result: True})] * 5
    assert await queue.ok(data="m", key="k") == added[0]
    assert await queue.library.counts() == EMPTY


@pytest.mark.parametrize("key", [None, "key"])
async def test_a_transaction_commits_with_its_messages(api, queue, key):
    following, record = Remote(api, f"z{queue.name}"), f"{queue.name}/record"
    known = (await following.ok("?dedup_id=known", data="known"))["id"]
    await queue.ok(data="m")
    message = await queue.ok("/claim")
    await queue.settle("extend", message, "?visibility=99")
    then = [
        {"op": "ack", "queue": queue.name, "receipt": message["receipt"]},
        {"op": "put", "key": record, "value": "done"},
        {"op": "enqueue", "queue": following.name, "value": "again", "dedup_id": "known"},
        {"op": "enqueue", "queue": following.name, "value_base64": "/w=="},
        {"op": "enqueue", "queue": following.name, "value": "new", "dedup_id": "new"},
        {"op": "enqueue", "queue": following.name, "value": "newer", "dedup_id": "new"},
        {"op": "get", "key": record},
    ]
    refused = await queue.txn(*then, compare=[{"key": record, "absent": False}])
    assert refused == (200, {"succeeded": False, "failed": 0, "results": []})
    assert (await following.library.counts()).ready == 1
    key = key and queue.name.encode().hex()
    status, done = await queue.txn(*then, key=key)
    assert (status, done["succeeded"]) == (200, True)
    acknowledged, _, *added, read = done["results"]
    assert (acknowledged, read["value"]) == ({"id": message["id"]}, "done")
    again = await queue.txn(*then, key=key)
    assert again == (200, done) if key else again[1]["reason"] == "fence_lost"
    assert [one["created"] for one in added] == [False, True, True, False]
    received = [await following.library.claim(0) for _ in range(3)]
    assert [one.value for one in received] == [b"known", b"\xff", b"new"]
    assert [one["id"] for one in added] == [known, received[1].id, received[2].id, received[2].id]
    assert await following.library.claim(0) is None
    assert (await queue.library.counts(), (await api.kv.get_record(record)).version) == (EMPTY, 1)


@pytest.mark.parametrize(
    "suffix", ["/claim?wait=61", "/claim?visibility=0", "/claim?max_attempts=0", "?delay=-1", "?dedup_id=", "?dealy=1"]
)
async def test_a_bad_argument_is_refused(queue, suffix):
    assert (await queue.call(suffix))[0] == 400


async def test_waiters_share_one_consumer(api, queue, monkeypatch):
    calls = Counter()
    for name in ("watch", "txn"):

        def counted(*arguments, name=name, original=getattr(QueueStore, name), **options):
            calls[name] += 1
            return original(*arguments, **options)

        monkeypatch.setattr(QueueStore, name, counted)
    await queue.library.claim(0)
    waiters = await queue.waiters(20)
    await until(lambda: calls)  # the watch opens in a task of its own
    assert calls == {"watch": 1}
    ids = [await queue.library.enqueue("m") for _ in waiters]
    assert sorted(body["id"] for _, body in await asyncio.gather(*waiters)) == ids
    assert (calls["txn"], consumers(api)) == (20, [])
    assert await queue.call("/claim?wait=0.01") == (204, None)


@pytest.mark.parametrize("moment", ["waiting", "claiming"])
async def test_a_waiter_that_leaves_takes_no_message(api, queue, monkeypatch, moment):
    claim, claimed, proceed = Partition.claim, asyncio.Event(), asyncio.Event()

    async def held(*arguments):
        message = await claim(*arguments)
        claimed.set()
        await proceed.wait()
        return message

    [waiter] = await queue.waiters(1)
    monkeypatch.setattr(Partition, "claim", held)
    if moment == "claiming":
        await queue.library.enqueue("m")
        await claimed.wait()
    waiter.cancel()
    await until(lambda: not any(one._callers for one in consumers(api)))
    proceed.set()
    await until(lambda: not consumers(api))
    if moment == "waiting":
        await queue.library.enqueue("m")
    assert (await queue.ok("/claim"))["attempt"] == 1


async def test_a_message_is_given_back_if_its_client_leaves_as_it_is_claimed(api, queue, monkeypatch):
    await queue.ok(data="m")
    answers = iter([False, True])
    with monkeypatch.context() as patch:
        patch.setattr("kvstore.server.api.rest.queue_claims._has_left", lambda _: next(answers))
        assert (await queue.call("/claim"))[0] == 503
    assert (await queue.ok("/claim"))["attempt"] == 1


async def test_the_number_of_waiters_is_bounded(api, queue, monkeypatch):
    admit = WatchEndpoint._admit

    def small(self, keyspace):
        monkeypatch.setattr(self._shares, "total", 1)
        admit(self, keyspace)

    monkeypatch.setattr(WatchEndpoint, "_admit", small)
    [waiter] = await queue.waiters(1)
    status, problem = await queue.call("/claim?wait=1")
    assert (status, problem["reason"], (await queue.call("/claim"))[0]) == (429, "share_exceeded", 204)
    await queue.ok(data="m")
    assert (await waiter)[0] == 200


async def test_grants(api, queue):
    outside = Remote(api, "b")
    for suffix in ("", "/claim?wait=60", "/purge?all=true"):
        assert (await queue.call(suffix, who="reader"))[0] == (await outside.call(suffix, who="prefix"))[0] == 403
    await queue.ok(data="m", who="prefix", key="k")
    for who in ("prefix", "reader"):
        assert (await queue.ok(method="GET", who=who))["ready"] == 1
    assert (await outside.call("/dead", method="GET", who="prefix"))[0] == 403
    inside = {"op": "enqueue", "queue": queue.name, "value": ""}
    for other in ({"op": "delete", "key": "b"}, inside | {"queue": outside.name}, {"op": "start", "name": "w"}):
        assert (await queue.txn(inside, other, who="prefix"))[0] == 403
    await queue.ok("/ack", json={"receipt": (await queue.ok("/claim", who="prefix"))["receipt"]}, who="prefix")
    assert await queue.library.counts() == EMPTY


async def test_a_revoked_token_ends_its_waits_and_takes_nothing(api, queue):
    await api.set_credentials(CREDENTIALS | {"brief": credential("brief", Grant("default", "write"))})
    waiters = await queue.waiters(3, who="brief")
    await api.set_credentials(CREDENTIALS)
    await queue.ok(data="m")
    assert [status for status, _ in await asyncio.gather(*waiters)] == [401] * 3
    assert (await queue.ok("/claim"))["attempt"] == 1


async def test_at_the_quota_consumers_continue_and_repeats_get_their_outcome(api):
    queue = await tenant(api, quota_bytes=1 << 30)
    keyed, deduplicated = await queue.ok(data="keyed", key="k"), await queue.ok("?dedup_id=d", data="d")
    enqueue = {"op": "enqueue", "queue": queue.name, "value": "m"}
    committed = await queue.txn(enqueue, key="k")
    assert await api.status("root", "PATCH", f"/v1/keyspaces/{queue.keyspace}", json={"quota_bytes": 1}) == 200
    async with asyncio.timeout(30):
        while (await queue.call(data="filler"))[0] != 507:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    assert await queue.ok(data="keyed", key="k") == keyed
    for key in (None, "new"):
        assert await queue.ok("?dedup_id=d", data="d", key=key) == deduplicated | {"created": False}
    assert (committed[0], await queue.txn(enqueue, key="k")) == (200, committed)
    assert (await queue.txn(enqueue))[0] == 507
    ack = {"op": "ack", "queue": queue.name, "receipt": (await queue.ok("/claim"))["receipt"]}
    assert (await queue.txn({"op": "put", "key": "effect", "value": "v"}, ack, enqueue))[0] == 200
    for action in ("nack", "ack"):
        message = await queue.ok("/claim")
        assert [(await queue.settle(one, message, key="k"))[0] for one in ("extend", action)] == [200, 200]


async def test_the_rate_limit_refuses_a_request_but_no_extension(api):
    queue = await tenant(api, quota_bytes=1 << 30)
    message = await queue.ok("/claim")
    assert await api.status("root", "PATCH", f"/v1/keyspaces/{queue.keyspace}", json={"rate_limit": 5}) == 200
    async with asyncio.timeout(30):
        while (answer := await queue.call(data="m"))[0] == 200:
            answers = await asyncio.gather(*(queue.call(data="m") for _ in range(4)))
            if answer := next((one for one in answers if one[0] != 200), None):
                break
    assert (answer[0], answer[1]["reason"]) == (429, "rate_limited")
    assert [(await queue.settle("extend", message))[0] for _ in range(10)] == [200] * 10


async def test_a_keyspace_without_history_can_be_counted_during_writes(api, monkeypatch):
    queue, scan = await tenant(api, history_seconds=0), QueueStore.scan_page

    async def after_a_write(*arguments, **options):
        await queue.ok(data="m")
        return await scan(*arguments, **options)

    monkeypatch.setattr(QueueStore, "scan_page", after_a_write)
    assert await queue.ok(method="GET") == {"ready": 1, "delayed": 0, "claimed": 0, "dead": 0}


async def test_a_node_that_stops_sends_its_waiters_to_another():
    async with secured(3) as api, api.cluster.client(token=token("root")) as api.kv:
        queue = Remote(api, "q")
        await queue.ok(data="claimed before")
        message, waiters = await queue.ok("/claim"), await queue.waiters(3)
        await api.cluster.stop("n1")
        answers = await asyncio.gather(*waiters)
        assert [(status, body["outcome"]) for status, body in answers] == [(503, "failed")] * 3
        assert (await queue.ok("/ack?timeout_ms=30000", json={"receipt": message["receipt"]}, node="n2"))["deleted"]

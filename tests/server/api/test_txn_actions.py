"""Starts, signals and messages in /v1/txn. The keyspace `default` has three shards, and `one` has one."""

import asyncio
import secrets
from unittest.mock import ANY

import pytest
import pytest_asyncio

from kvstore.base.errors import Timeout
from kvstore.recipes import Queue
from kvstore.runs import control
from kvstore.runs.keys import RunKeys
from kvstore.runs.store import read_inbox
from kvstore.server.api.rest import txn_plan
from kvstore.server.api.rest.queue_store import QueueStore
from kvstore.server.api.rest.txn_attempts import Attempts
from kvstore.server.state.locks import LOCKED
from kvstore.workflows import Worker, Workflows, wait_signal, workflow
from tests.server.service.secured import secured, token

pytestmark = [pytest.mark.medium, pytest.mark.asyncio(loop_scope="module")]


@workflow
async def ride(count: int) -> list[int]:
    return [await wait_signal("fare") for _ in range(count)]


class Trip:
    """A run, a counter and a queue with names of their own."""

    def __init__(self, api, keyspace):
        self.api, self.keyspace, self.id = api, keyspace, secrets.token_hex(4)
        self.kv = api.kv.in_keyspace(keyspace)
        self.runs, self.queue = Workflows(self.kv), Queue(self.kv, f"n/{self.id}")
        self.incr = {"op": "incr", "key": f"a/{self.id}"}
        self.enqueue = {"op": "enqueue", "queue": f"n/{self.id}", "value": "m"}
        self.is_new = [{"key": f"a/{self.id}", "absent": True}]

    def start(self, count=1, **fields):
        return {"op": "start", "name": "ride", "id": self.id, "input": count, **fields}

    def signal(self, value=0, **fields):
        return {"op": "signal", "id": self.id, "name": "fare", "value": value, **fields}

    async def txn(self, *then, key=None, query="", who="root", **body):
        headers = {"Idempotency-Key": f"{self.id}-{key}"} if key else {}
        path, body = f"/v1/txn/{self.keyspace}{query}", {"then": then, **body}
        async with self.api.request(who, "POST", path, json=body, headers=headers) as response:
            return response.status, await response.json(content_type=None)

    async def results(self, *then, **options):
        status, done = await self.txn(*then, **options)
        assert (status, done.get("succeeded")) == (200, True), done
        return done["results"]

    async def effects(self):
        """The counter, the number of signals and the number of messages."""
        _, inbox = await read_inbox(self.kv, RunKeys(self.id))
        signals = sum(one.kind == "signal" for one in inbox)
        return int(await self.kv.get(self.incr["key"]) or 0), signals, (await self.queue.counts()).ready


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def api():
    async with secured() as api, api.cluster.client(token=token("root")) as api.kv:
        for at in ("w", "m"):
            assert await api.status("root", "POST", "/v1/shards/2/split", json={"at": at}) == 200
        await api.kv.create_keyspace("one")
        yield api


@pytest.fixture(params=["default", "one"])
def trip(api, request):
    return Trip(api, request.param)


async def test_a_run_gets_its_signals_in_order(trip):
    signals = [trip.signal(n) for n in range(20)]
    started, counted, *sent = await trip.results(trip.start(21), trip.incr, *signals)
    assert (started, counted.keys()) == ({"id": trip.id, "created": True, "run": ANY}, {"revision"})
    assert len({one["signal_id"] for one in sent if one["created"]}) == 20
    async with Worker(trip.kv, [ride]):
        async with asyncio.timeout(30):
            while (await trip.runs.describe(trip.id)).status != "waiting":  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        await trip.results(trip.incr, trip.signal(20))
        assert await trip.runs.result(trip.id, 30) == list(range(21))


async def test_a_failed_condition_sends_nothing_and_precedes_an_error(trip):
    await trip.results(trip.start(), trip.incr)
    otherwise = {"else": [{"op": "get", "key": trip.incr["key"]}]}
    for signal in (trip.signal(), trip.signal(id="missing")):
        status, done = await trip.txn(trip.incr, trip.enqueue, signal, compare=trip.is_new, **otherwise)
        assert (status, done["succeeded"], done["failed"], done["results"][0]["value"]) == (200, False, 0, "1")
    assert await trip.effects() == (1, 0, 0)


async def test_an_error_applies_nothing(trip):
    async def status(*then, **options):
        return (await trip.txn(trip.incr, trip.enqueue, *then, **options))[0]

    assert await status(trip.signal()) == 404
    await trip.results(trip.start(), trip.signal(signal_id="s"))
    assert await status(trip.start(2)) == await status(trip.start(name="other")) == 412
    assert await status(trip.signal(signal_id="s", name="other")) == 412
    assert await status(trip.signal(), query="?fence=1:lock") == 412
    assert await status(trip.signal("x" * 500_000)) == await status(*[trip.signal()] * 500) == 413
    assert await status(trip.start(id="large", input="x" * 1_000_000)) == 413
    assert await status(trip.signal(), who="reader") == 403
    await trip.runs.cancel(trip.id)
    assert await status(trip.signal()) == 412
    assert await trip.effects() == (0, 1, 0)


async def test_duplicates_are_reported_and_a_finished_run_is_replaced(trip):
    signal = trip.signal(signal_id="s")
    results = await trip.results(trip.start(), trip.start(), signal, signal)
    assert [one["created"] for one in results] == [True, False, True, False]
    await trip.runs.cancel(trip.id)
    assert [one["created"] for one in await trip.results(trip.start(), signal)] == [False, False]
    replacing = await trip.results(trip.start(2, reuse_id=True), signal)
    assert [one["created"] for one in replacing] == [True, True]
    created_at = round((await trip.runs.describe(trip.id)).created_at * 1000)
    assert results[0]["run"] == results[1]["run"] != replacing[0]["run"] == str(created_at)
    assert ((await trip.runs.describe(trip.id)).status, await trip.effects()) == ("pending", (0, 1, 0))


async def test_a_retry_gets_the_first_result_whatever_became_of_the_run(trip):
    then = trip.incr, trip.start(), trip.signal(), trip.enqueue | {"dedup_id": "d"}, {"op": "start", "name": "other"}
    first = await trip.results(*then, key="k", compare=trip.is_new)
    assert all(one["created"] for one in first[1:])
    for change in (trip.runs.describe, trip.runs.cancel, trip.runs.delete):
        await change(trip.id)
        assert await trip.results(*then, key="k", compare=trip.is_new) == first
    assert await trip.effects() == (1, 0, 1)
    assert (await trip.txn(*then[:-1], key="k"))[0] == 400


async def test_a_retry_gets_the_first_failure_of_a_condition(trip):
    await trip.results(trip.incr)
    first = await trip.txn(trip.incr, trip.signal(), key="k", compare=trip.is_new)
    assert first[1]["failed"] == 0
    await trip.kv.delete(trip.incr["key"])
    await trip.results(trip.start())
    assert await trip.txn(trip.incr, trip.signal(), key="k", compare=trip.is_new) == first
    assert await trip.effects() == (0, 0, 0)


async def test_a_retry_after_an_error_can_commit(trip):
    assert (await trip.txn(trip.incr, trip.signal(), key="k"))[0] == 404
    await trip.results(trip.start())
    first = await trip.results(trip.incr, trip.signal(), key="k")
    await trip.runs.delete(trip.id, force=True)
    assert await trip.results(trip.incr, trip.signal(), key="k") == first
    assert await trip.effects() == (1, 0, 0)


async def test_a_changed_run_is_planned_again_and_a_lost_response_is_recalled(trip, monkeypatch):
    await trip.results(trip.start())
    send, sent = Attempts._send, []

    async def disturbed(self, txn):
        sent.append(txn)
        if len(sent) == 1:
            await trip.runs.delete(trip.id, force=True)
            await trip.runs.start(ride, 1, id=trip.id)
        done = await send(self, txn)
        if len(sent) == 2:
            raise Timeout("the response was lost")
        return done

    monkeypatch.setattr(Attempts, "_send", disturbed)
    then = trip.incr, trip.signal(), trip.enqueue
    assert (await trip.txn(*then, key="k"))[1]["outcome"] == "unknown"
    assert await trip.effects() == (1, 1, 1)
    _, signal, message = await trip.results(*then, key="k")
    assert (signal["created"], await trip.effects()) == (True, (1, 1, 1))
    assert message["id"] == (await trip.queue.claim(0)).id


async def test_concurrent_requests_commit_once_for_each_key(trip):
    then = trip.incr, trip.start(), trip.signal(), trip.enqueue
    results = await asyncio.gather(
        *(trip.results(*then, key=f"k{n % 4}", query="?timeout_ms=60000") for n in range(12))
    )
    assert results == results[:4] * 3
    assert (sum(one[1]["created"] for one in results[:4]), await trip.effects()) == (1, (4, 4, 4))


async def test_a_plan_waits_for_a_key_that_is_locked_beside_others(trip, monkeypatch):
    query, locked = QueueStore._in_turn, []

    async def partly_locked(store, step):
        answer = await query(store, step)
        if type(answer) is tuple and len(answer[0]) > 1 and not locked:
            locked.append(answer)
            return [LOCKED, *answer[0][1:]], *answer[1:]
        return answer

    monkeypatch.setattr(QueueStore, "_in_turn", partly_locked)
    await trip.results(trip.incr, trip.start(), trip.signal(), trip.enqueue)
    assert locked and await trip.effects() == (1, 1, 1)


async def test_a_full_run_learns_of_a_refusal_only_if_the_conditions_hold(trip, monkeypatch):
    monkeypatch.setattr(control, "SIGNALS_MAX", 1)
    await trip.results(trip.start(), trip.signal(), trip.incr)
    assert (await trip.txn(trip.signal(), compare=trip.is_new))[1]["failed"] == 0
    assert await trip.kv.get(RunKeys(trip.id).refused) is None
    assert (await trip.txn(trip.signal(), trip.incr))[0] == 413
    assert await trip.kv.get(RunKeys(trip.id).refused) is not None
    assert await trip.effects() == (1, 1, 0)


async def test_a_plan_reads_a_bounded_amount(trip, monkeypatch):
    await trip.results(start := trip.start("x" * 2_000))
    monkeypatch.setattr(txn_plan, "READ_BYTES_MAX", 2_000)
    assert (await trip.txn(trip.incr, start))[0] == 413
    assert await trip.effects() == (0, 0, 0)


async def test_results_can_be_omitted(trip):
    assert await trip.results(trip.start(), trip.signal(), trip.incr, results=False) == []
    assert await trip.effects() == (1, 1, 0)


START, PUT = {"op": "start", "name": "w"}, {"op": "put", "key": "k", "value": ""}
COMPARE = {"compare": [{"key": "k", "absent": True}]}


@pytest.mark.parametrize(
    ("then", "others", "detail"),
    [
        ([{"op": "enqueue", "queue": "q"}], {}, "then[0]: a message needs either"),
        ([{"op": "enqueue", "value": ""}], {}, "`queue`"),
        ([{"op": "enqueue", "queue": "q", "value": "", "partitions": 0}], {}, "partitions must"),
        ([{"op": "ack", "queue": "q", "receipt": "é"}], {}, "receipt"),
        ([{"op": "ack", "queue": "q", "receipt": "r"}] * 2, {}, "a receipt twice"),
        ([PUT, {"op": "signal", "name": "n"}], {}, "then[1]"),
        ([START | {"inptu": 1}], {}, "inptu"),
        ([START, PUT | {"name": "n"}], {}, "then[1]"),
        ([START, PUT | {"delta": 1}], {}, "delta cannot be combined"),
        ([START, {"op": "delete_range", "all": True}], {}, "cannot also change their keys"),
        ([START], {**COMPARE, "else": [PUT]}, "else may only read"),
        ([START], {"compaer": []}, "compaer"),
        ([PUT], {**COMPARE, "else": [START]}, "else[0]"),
    ],
)
async def test_a_bad_transaction_is_refused(api, then, others, detail):
    status, problem = await Trip(api, "one").txn(*then, **others)
    assert (status, detail in problem["detail"]) == (400, True), problem

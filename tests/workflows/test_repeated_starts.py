"""A start with a used id repeats the first one, or raises RunConflict."""

import asyncio
import os
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any, NamedTuple
from uuid import UUID, uuid4

import aiohttp
import attrs
import pydantic
import pytest
import pytest_asyncio

from kvstore.client import QuotaExceeded, SyncClient
from kvstore.runs.keys import RunKeys
from kvstore.testing import LocalCluster
from kvstore.workflows import RunConflict, Worker, Workflows, continue_as_new, workflow
from tests.workflows.payloads import Encryption, Money, MoneyConverter, No, Yes
from tests.workflows.quotas import fill
from tests.workflows.simulated import job, simulated

on_node = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node():
    async with LocalCluster(1) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def kv(node):
    async with node.client() as client:
        await client.delete_range(all=True)
        yield client


@dataclass
class Line:
    item: str
    count: int = 1
    id: UUID = field(default_factory=uuid4)
    extras: list[str] = field(default_factory=list)


class Customer(pydantic.BaseModel):
    mail: str
    id: UUID = pydantic.Field(default_factory=uuid4)
    labels: list[str] = []

    @pydantic.field_validator("mail")
    @classmethod
    def lower(cls, mail):
        return mail.lower()


@attrs.define
class Fee:
    cents: int = attrs.field(converter=int)
    id: str = attrs.Factory(lambda: uuid4().hex)


class Point(NamedTuple):
    x: int
    y: int = 0


def labelled(*labels):
    customer = Customer(mail="a@b.c")
    customer.labels.extend(labels)  # the field still counts as unset
    return customer


def taking(hint):
    async def take(value, currency: str = "EUR"):
        pass

    take.__annotations__["value"] = hint
    return workflow(name="take")(take)


async def conflicts(start):
    try:
        assert await start == "a"
    except RunConflict as error:
        assert "other arguments" in str(error)
        return True
    return False


LINE, NOON = Line("tea"), datetime(2030, 1, 1, 12, tzinfo=UTC)
SAME = [
    (dict, {"a": 1, "b": [2.0]}, {"b": [2], "a": 1}),
    (float, float("nan"), float("nan")),
    (set[int], [1, 2, 3], [3, 2, 1]),
    (Decimal, Decimal("19.90"), "19.9"),
    (Decimal, Decimal("19.99"), 19.99),
    (datetime, NOON, "2030-01-01T13:00:00+01:00"),
    (timedelta, timedelta(days=1), "PT24H"),
    (Point, Point(1), [1]),
    (Line, LINE, LINE),
    (Line, LINE, {"item": "tea"}),
    (Line, {"item": "tea"}, {"item": "tea", "count": 1}),
    (Customer, Customer(mail="a@b.c"), Customer(mail="a@b.c")),
    (Customer, Customer(mail="a@b.c"), {"mail": "A@b.c"}),
    (Fee, {"cents": "5"}, {"cents": 5}),
    (Money, Money(5), Money(5)),
]
OTHER = [
    (int, 1, 2),
    (Any, 1, "1"),
    (Any, [], {}),
    (dict, {"a": 1}, {"a": 1, "b": None}),
    (list[int], [1, 2], [2, 1]),
    (set[int], {1, 2}, {1, 3}),
    (Decimal, Decimal("19.99"), "19.98"),
    (Yes | No, Yes("me"), No("me")),
    (Line, LINE, Line("tea")),
    (Line, {"item": "tea"}, {"item": "tea", "count": 2}),
    (Line, {"item": "tea"}, {"item": "tea", "extras": ["milk"]}),
    (Customer, Customer(mail="a@b.c"), {"mail": "x@b.c"}),
    (Customer, Customer(mail="a@b.c", id=uuid4()), Customer(mail="a@b.c", id=uuid4())),
    (Customer, labelled("new"), labelled("old")),
    (Fee, {"cents": "5"}, {"cents": 6}),
    (Money, Money(5), Money(6)),
]


@on_node
@pytest.mark.parametrize("codec", [None, Encryption()], ids=["plain", "codec"])
async def test_arguments_are_compared_as_the_workflow_receives_them(kv, codec):
    runs = Workflows(kv, converter=MoneyConverter(), codec=codec)
    for expected, rows in ((False, SAME), (True, OTHER)):
        for hint, *values in rows:
            for first, second in (values, values[::-1]):
                await runs.start(take := taking(hint), first, id="a")
                stored = await kv.get(RunKeys("a").input)
                assert await conflicts(runs.start(take, second, id="a")) == expected, (first, second)
                assert await kv.get(RunKeys("a").input) == stored
                await runs.delete("a", force=True)


@on_node
async def test_a_default_counts_as_passed(kv):
    runs, take = Workflows(kv), taking(int)
    await runs.start(take, 1, id="a")
    assert not await conflicts(runs.start(take, 1, "EUR", id="a"))
    assert not await conflicts(runs.start("take", 1, "EUR", id="a"))
    assert await conflicts(runs.start(take, 1, "USD", id="a"))


@on_node
async def test_a_start_by_name_conflicts_only_where_no_hint_could_explain_the_difference(kv):
    runs = Workflows(kv, converter=MoneyConverter())
    more = [(bytes, b"\x00\xff", "AP8="), (dict[int, str], {1: "a"}, {"1": "a"}), (set[str], set("abc"), list("cbab"))]
    for hint, first, second in SAME + more:
        await runs.start(taking(hint), first, id="a")
        assert not await conflicts(runs.start("take", second, id="a")), (first, second)
        await runs.delete("a", force=True)
    for hint, first, second in (
        (int, 1, 2),
        (str | None, "a", None),
        (Decimal, Decimal("19.99"), 19.98),
        (datetime, NOON, "2030-01-01T12:00:00+01:00"),
        (list[int], [1, 2], [1, 2, 3]),
        (list[int], [*range(500), 0], [*range(500), 999]),
        (Yes, Yes("me"), {"by": "you"}),
        (Customer, Customer(mail="a@b.c"), Customer(mail="x@b.c")),
    ):
        await runs.start(taking(hint), first, id="a")
        assert await conflicts(runs.start("take", second, id="a")), (first, second)
        await runs.delete("a", force=True)


@on_node
async def test_rest_compares_json_as_it_was_sent(node, kv):
    async def post(args, run_id="a", **headers):
        url, body = f"{node.endpoints[0]}/v1/workflows/default", {"name": "take", "id": run_id, "args": args}
        async with http.post(url, json=body, headers=headers) as response:
            return response.status, (await response.json(content_type=None)).get("reason")

    async with aiohttp.ClientSession() as http:
        assert await post([{"a": 1, "b": [1, 2]}], **{"Idempotency-Key": "k"}) == (201, None)
        for headers in ({}, {"Idempotency-Key": "k"}):
            assert await post([{"b": [1, 2], "a": 1.0}], **headers) == (200, None)
            for other in ([], [{"a": 1}], [{"a": 1, "b": [2, 1]}], [{"a": "1", "b": [1, 2]}]):
                assert await post(other, **headers) == (412, "other_arguments")
        await Workflows(kv, codec=Encryption()).start("take", 1, id="encoded")
        assert await post([1], "encoded") == (412, "other_arguments")
    assert await conflicts(Workflows(kv).start(taking(dict), {"a": 2, "b": [1, 2]}, id="a"))
    assert await conflicts(Workflows(kv, codec=Encryption()).start("take", 1, id="encoded"))  # another key


@on_node
async def test_a_conflict_aborts_the_transaction(node, kv):
    def start(client, value):
        def attempt(txn):
            txn.put("paid", str(value))
            return Workflows(client).start_in(txn, taking(int), value, id="a")

        return client.transact(attempt)

    def blocking(value):
        with SyncClient(node.endpoints) as client:
            return start(client, value)

    assert [await conflicts(start(kv, value)) for value in (1, 1, 2)] == [False, False, True]
    assert [await conflicts(asyncio.to_thread(blocking, value)) for value in (1, 2)] == [False, True]
    assert await kv.get("paid") == b"1"


@workflow
async def countdown(left: int, ballast: bytes) -> str:
    if left:
        await continue_as_new(left - 1, ballast)
    return "done"


@on_node
async def test_an_eager_start_is_compared_with_the_first_generation(kv):
    ballast = os.urandom(250_000)
    async with Worker(kv, [countdown]) as worker:
        await worker.runs.result(await worker.runs.start(countdown, 2, ballast, id="a"))
        for runs in (worker.runs, Workflows(kv)):
            found = [await conflicts(runs.start(countdown, left, ballast, id="a")) for left in (2, 1, 0)]
            assert found == [False, True, True]
        await kv.delete(RunKeys("a").zeroth_input)  # as after a worker of release 0.6.0
        assert not await conflicts(worker.runs.start(countdown, 2, ballast, id="a"))


@on_node
async def test_any_signal_may_offer_other_arguments_for_the_start(kv):
    runs = Workflows(kv)
    assert [await runs.signal("a", "go", start=(taking(int), value)) for value in (1, 2)] == [True, True]
    assert (await runs.describe("a")).input == [1]


@pytest.mark.slow
@simulated
async def test_a_full_quota_does_not_hide_the_first_start(cluster, kv, runs):
    await runs.start(job, 1, id="a")
    await fill(cluster, kv)
    async with cluster.client(timeout=2) as hasty:
        assert [await conflicts(Workflows(hasty).start(job, value, id="a")) for value in (1, 2)] == [False, True]
        with pytest.raises(QuotaExceeded):
            await Workflows(hasty).start(job, 1, id="b")


@simulated
async def test_a_signal_with_a_used_id_and_another_name_is_refused(cluster, kv, runs):
    await runs.start("order", id="a")
    assert await runs.signal("a", "authorized", signal_id="payment-7")
    for _ in ("pending", "cancelled"):
        assert not await runs.signal("a", "authorized", signal_id="payment-7")
        with pytest.raises(RunConflict, match="has a signal 'authorized' with this id"):
            await runs.signal("a", "captured", signal_id="payment-7")
        await runs.cancel("a")

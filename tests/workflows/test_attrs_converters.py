"""attrs converters run once on data from outside, and never on an instance."""

import asyncio
import dataclasses
from datetime import UTC, date, datetime

import attrs
import httpx
import msgspec
import pytest

from kvstore.runs import control, transitions
from kvstore.runs.records import Message
from kvstore.runs.store import require
from kvstore.testing import LocalCluster
from kvstore.workflows import PayloadError, Worker, Workflows, continue_as_new, sleep, step, wait_signal, workflow
from kvstore.workflows.values import payload
from tests.workflows.driver import driven
from tests.workflows.simulated import reach, simulated


def to_cents(amount):
    if amount < 0:
        raise ValueError("a negative amount")
    return round(amount * 100)


@attrs.define
class Fee:
    cents: int = attrs.field(converter=to_cents)


@workflow
async def echo(fee: Fee):
    other = await wait_signal("fee", type=Fee)
    await sleep(0.2)
    return [fee.cents, other.cents]


@pytest.mark.parametrize(
    ("hint", "options", "sent", "expected"),
    [
        (int, {"converter": to_cents}, {"value": 5.5}, 550),
        (int, {"converter": [int, to_cents]}, {"value": "5"}, 500),
        (date, {"converter": date.fromisoformat}, {"value": "2027-01-02"}, date(2027, 1, 2)),
        (
            datetime,
            {"converter": lambda time: time.astimezone(UTC).replace(minute=0)},
            {"value": "2027-01-02T03:30:00+01:00"},
            datetime(2027, 1, 2, 2, tzinfo=UTC),
        ),
        (list[Fee], {"converter": tuple}, {"value": [{"cents": 1}]}, (Fee(1),)),
        (Fee, {"converter": lambda data: Fee(**data)}, {"value": {"cents": 1}}, Fee(1)),
        (frozenset[int], {"converter": frozenset, "default": ()}, {}, frozenset()),
        (str, {"converter": attrs.Converter(lambda a, b: a + b.name, takes_field=True)}, {"value": "a "}, "a value"),
    ],
)
def test_a_converter_gets_the_form_that_it_expects(hint, options, sent, expected):
    kind = attrs.define(type("Holder", (), {"__annotations__": {"value": hint}, "value": attrs.field(**options)}))
    received = payload.PLAIN.reading(noted=True).receive(payload.encode([sent]), list[kind], "it")
    for [holder] in received.value, payload.decode(received.validated, list[kind]):
        assert (type(holder.value), holder.value) == (type(expected), expected)


@pytest.mark.slow
@simulated
async def test_every_route_converts_once(cluster, kv, runs):
    @step
    async def look_up(fee) -> Fee:
        return fee

    @workflow(concurrency=1, limit_key=lambda fee: keys.add(fee.cents))
    async def child(fee: Fee) -> list[Fee]:
        return [fee, {"cents": 5}]

    @workflow(concurrency=1, limit_key=lambda fee: keys.add(fee.cents))
    async def parent(fee: Fee, again: bool = True):
        fees = [fee, await look_up({"cents": 5}), await look_up(fee), *await child({"cents": 5}), *await child(fee)]
        if again:
            fees.append(await wait_signal("fee", type=Fee))
        seen.extend(one.cents for one in fees)
        await sleep(1)
        if again:
            await continue_as_new({"cents": 5}, False)

    async with Worker(kv, [parent, child]):
        for target in ("parent", parent):
            for fee in ({"cents": 5}, Fee(5)):
                keys, seen = set(), []
                await runs.signal(run_id := await runs.start(target, fee), "fee", fee)
                await runs.result(run_id)
                assert (set(seen), keys) == ({500}, {500})


@simulated
async def test_a_converter_refuses_data(cluster, kv, runs):
    @step
    async def look_up(data) -> Fee:
        return data

    @workflow
    async def flow(data):
        try:
            await look_up(data)
        except PayloadError as error:
            return str(error)

    with pytest.raises(PayloadError, match="a negative amount"):
        await runs.start(echo, {"cents": -1})
    async with Worker(kv, [echo, flow]):
        await runs.signal(run_id := await runs.start(echo, Fee(1)), "fee", {"cents": -1})
        await runs.signal(run_id, "fee", {"cents": 2})
        assert await runs.result(run_id) == [100, 200]
        assert "a negative amount" in await runs.result(await runs.start(flow, {"cents": -1}))
        await reach(cluster, runs, await runs.start(flow, "no fee"), "paused")  # the hint may be wrong


@driven
async def test_the_instances_of_an_older_client_are_not_converted_again(driver):
    run = transitions.new_run("a", "echo", nonce="a", now=driver.now())
    await control.start(driver.kv, run, msgspec.msgpack.encode([Fee(5)]))
    signal = Message("signal", driver.now(), "1", "fee", msgspec.msgpack.encode(Fee(6)))
    await driver.kv.txn(*transitions.deliver(await require(driver.kv, "a"), signal))
    await driver.execute("a", echo)
    assert await driver.result("a") == [500, 600]


async def test_json_from_http_is_converted():
    async with LocalCluster(nodes=1) as cluster, cluster.client() as kv, Worker(kv, [echo]), asyncio.timeout(60):
        async with httpx.AsyncClient(base_url=cluster.endpoints[0], trust_env=False) as http:
            body = {"name": "fee", "value": {"cents": 6}, "start": {"name": "echo", "input": {"cents": 5}}}
            (await http.post("/v1/workflows/default/a/signal", json=body)).raise_for_status()
        assert await Workflows(kv).result("a") == [500, 600]


@pytest.mark.parametrize(
    ("define", "field", "hook"),
    [(attrs.define, attrs.field, "__attrs_post_init__"), (dataclasses.dataclass, dataclasses.field, "__post_init__")],
)
def test_json_may_leave_a_field_to_a_hook(define, field, hook):
    body = {"__annotations__": {"net": int, "gross": int}, "gross": field(init=False)}
    kind = define(type("Sum", (), body | {hook: lambda self: setattr(self, "gross", 2 * self.net)}))
    assert payload.PLAIN.reading(noted=True).receive(payload.encode({"net": 1}), kind, "it").value == kind(1)


@pytest.mark.slow
def test_a_converter_does_not_let_a_wrong_type_pass():
    kind = attrs.make_class("Fee", {"cents": attrs.field(converter=lambda amount: amount * 100)})
    kind.__annotations__ = {"cents": int}
    with pytest.raises(PayloadError, match="field `cents`: Expected `int`, got `str`"):
        payload.PLAIN.reading(noted=True).decode(payload.encode({"cents": "5"}), kind)

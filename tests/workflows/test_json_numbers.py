"""A JSON number keeps its digits under the hint Decimal, and is a float under any other."""

import asyncio
from dataclasses import dataclass
from decimal import Decimal
from random import Random
from typing import Any

import httpx
import msgspec
import pydantic
import pytest

from kvstore.cli.coordination.workflows import parse_json
from kvstore.runs import envelope, json_numbers
from kvstore.testing import LocalCluster
from kvstore.workflows import Worker, Workflows, sleep, wait_signal, workflow
from kvstore.workflows.values import payload

LONG = "1.000000000000000001"


class Price(pydantic.BaseModel):
    amount: Decimal | None = pydantic.Field(alias="Amount")


@dataclass
class Order:
    weight: float
    prices: dict[int, Price]


def generate(rng, depth=0):
    """JSON, a hint, and the value that must arrive."""
    form = rng.choice(["number"] * 2 + ["array", "object", "model"] * (depth < 3))
    if form in ("number", "model"):
        text = f"{rng.randrange(-(10**12), 10**12)}.{rng.randrange(10 ** rng.randint(1, 20))}{rng.choice(['', 'e-3'])}"
        if form == "model":
            return f'{{"Amount": {text}}}', Price, Price(Amount=text)
        hint = rng.choice([Decimal, Decimal | None, float, Any])
        return text, hint, float(text) if hint in (float, Any) else Decimal(text)
    texts, hints, values = zip(*(generate(rng, depth + 1) for _ in range(rng.randint(1, 3))), strict=True)
    if form == "array":
        return f"[{', '.join(texts)}]", tuple[hints], values
    return f'{{"1": {texts[0]}}}', dict[int, hints[0]], {1: values[0]}


@pytest.mark.parametrize("seed", range(100))
def test_generated_documents_arrive_exactly(seed):
    text, hint, expected = generate(Random(seed))
    [value] = parse_json(text)
    for data in json_numbers.encode(value, 10_000), payload.encode(value):
        received = payload.PLAIN.reading(noted=True).receive(data, hint, "it")
        assert received.value == payload.decode(received.validated or data, hint) == expected
        assert msgspec.msgpack.decode(envelope.split(data)[0]) == msgspec.json.decode(text)  # for older releases


def test_numbers_accepted_without_their_digits_are_still_accepted():
    [value] = parse_json(f"[{', '.join([LONG] * 100)}]")
    assert json_numbers.encode(value, 1_000) == msgspec.msgpack.encode([1.0] * 100)
    raw = payload.PLAIN.reading(noted=True).decode(json_numbers.encode(value, 10_000), list[msgspec.Raw])
    assert msgspec.msgpack.decode(raw[0]) == 1.0
    assert parse_json("[0e99999999999999999999999, 1e-9999999999999999999999]") == [[0.0, 0.0]]
    with pytest.raises(ValueError, match="out of range"):
        parse_json("1e999")


async def test_digits_pass_through_http_and_replays():
    @workflow
    async def pay(order: Order):
        tip = await wait_signal("tip", type=Decimal)
        await sleep(0.2)
        return [order.weight, order.prices[1].amount, tip]

    order = f'{{"weight": {LONG}, "prices": {{"1": {{"Amount": {LONG}}}}}}}'
    body = f'{{"name": "tip", "value": {LONG}, "start": {{"name": "pay", "input": {order}}}}}'
    async with LocalCluster(nodes=1) as cluster, cluster.client() as kv, Worker(kv, [pay]), asyncio.timeout(60):
        headers = {"Content-Type": "application/json"}
        async with httpx.AsyncClient(base_url=cluster.endpoints[0], headers=headers, trust_env=False) as http:
            (await http.post("/v1/workflows/default/a/signal", content=body)).raise_for_status()
            refused = await http.post("/v1/workflows/default/a/signal", content='{"name": "tip", "value": 1e999}')
        assert (await Workflows(kv).result("a"), refused.status_code) == ([1.0, Decimal(LONG), Decimal(LONG)], 400)

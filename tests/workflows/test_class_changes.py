"""A worker whose class lacks a stored field says so, and one with a new version keeps that field."""

import asyncio
import dataclasses
import itertools

import msgspec
import pydantic
import pytest

from kvstore.workflows import PayloadError, Worker, step, workflow
from kvstore.workflows.values import payload
from kvstore.workflows.values.signatures import Signature
from tests.workflows.simulated import simulated

NAMES = (f"Order{number}" for number in itertools.count())


class Line(pydantic.BaseModel):
    cents: int = 5


def define(family, name, **defaults):
    if family == "holder":  # msgspec cannot read it, and it is not rebuilt either
        fields = [(key, type(one), one) for key, one in defaults.items()]
        return dataclasses.make_dataclass(name, [*fields, ("line", Line | None, None)])
    body = {"__annotations__": {key: type(one) for key, one in defaults.items()}, **defaults}
    if family.endswith("with a hook"):
        body["__post_init__"] = lambda self: None
    if family.startswith("struct"):
        return type(name, (msgspec.Struct,), body)
    if family == "model":
        return type(name, (pydantic.BaseModel,), body)
    if family == "pydantic dataclass":
        return pydantic.dataclasses.dataclass(type(name, (), body))
    return dataclasses.dataclass(type(name, (), body))


FAMILIES = [
    "model",
    "pydantic dataclass",
    "holder",
    "struct",
    "struct with a hook",
    "dataclass",
    "dataclass with a hook",
]


def signature(hint):
    def function(): ...

    function.__annotations__ = {"return": hint}
    return Signature(function, "f")


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("hinted", [False, True])
def test_a_dropped_field_is_reported(family, hinted):
    old, new = define(family, name := next(NAMES), id=0), define(family, name, id=0, currency="USD")
    sent = [new(id=1, currency="EUR")]
    stored = signature(list[new]).encode_result(sent) if hinted else payload.encode(sent)
    assert signature(list[new]).receive_result(stored, payload.PLAIN).value == sent
    assert signature(list[old]).decode_result(stored) == [old(id=1)]
    with pytest.raises(PayloadError, match=f"{name}.currency was stored, but"):
        signature(list[old]).receive_result(stored, payload.PLAIN)


@pytest.mark.parametrize("family", FAMILIES)
def test_a_renamed_field_is_refused(family):
    old, new = define(family, name := next(NAMES), tip=0), define(family, name, fee=0)
    with pytest.raises(PayloadError, match="lost the field `tip` and gained `fee`"):
        signature(new).decode_result(signature(old).encode_result(old(tip=7)))


@simulated
async def test_a_new_version_keeps_a_new_field_from_older_workers(cluster, kv, runs):
    def deployed(kind, version):
        @step
        async def check(order) -> kind:
            return order

        @workflow(version=version)
        async def flow(order: kind):
            return (await check(order)).currency

        return flow

    old, new = define("model", name := next(NAMES), id=0), define("model", name, id=0, currency="USD")
    async with Worker(kv, [deployed(old, 1)]):
        run_id = await runs.start(deployed(new, 2), new(currency="EUR"))
        await asyncio.sleep(10)
        async with Worker(kv, [deployed(new, 2)]):
            assert await runs.result(run_id) == "EUR"


def test_an_arbitrary_class_in_a_model_is_refused_with_the_remedy():
    class Sku(str):
        pass

    class Item(pydantic.BaseModel, arbitrary_types_allowed=True):
        sku: Sku

    with pytest.raises(PayloadError, match="needs a converter"):
        payload.decode(payload.encode(Item(sku=Sku("x"))), Item)


@pytest.mark.slow
def test_the_unset_fields_of_a_senders_own_model_stay_unset():
    def patch(name):
        address = pydantic.create_model(f"{name}Address", city=(str, ""), street=(str, ""))
        return address, pydantic.create_model(name, name=(str, ""), email=(str | None, None), homes=(list[address], []))

    (address, request), (_, own) = patch("Request"), patch("Update")
    sent = request(name="Bo", homes=[address(city="Oslo")])
    received = payload.PLAIN.receive(payload.encode(sent), own, "the update")
    for one in (received.value, payload.decode(received.validated, own)):
        assert (type(one), one.model_dump(exclude_unset=True)) == (own, {"name": "Bo", "homes": [{"city": "Oslo"}]})

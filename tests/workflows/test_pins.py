"""Generated values survive a replay even if the rest of a validation's outcome cannot be stored."""

import dataclasses
import secrets
from datetime import datetime
from typing import Annotated
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pydantic
import pytest

from kvstore.workflows import PayloadError, sleep, step, wait_signal, workflow
from kvstore.workflows.values import payload
from kvstore.workflows.values.checks import Checks
from tests.workflows.driver import driven

TOKYO = ZoneInfo("Asia/Tokyo")


class Matrix:
    def __init__(self, rows):
        self.rows = rows


@dataclasses.dataclass(frozen=True)
class Line:
    code: str = dataclasses.field(default_factory=secrets.token_hex)


class Base(pydantic.BaseModel, arbitrary_types_allowed=True, frozen=True):
    id: UUID = pydantic.Field(default_factory=uuid4)
    at: datetime = pydantic.Field(default_factory=lambda: datetime.now(TOKYO))
    lines: dict[str, tuple[Line, ...]] = {}
    _salt: bytes = pydantic.PrivateAttr(default_factory=secrets.token_bytes)

    def generated(self):
        return self.id, self.at, self.at.tzinfo, self.lines, self._salt


class Huge(Base):
    part: int


class Foreign(Base):
    part: Annotated[Matrix, pydantic.BeforeValidator(Matrix)]


@pytest.mark.parametrize("kind", [Huge, Foreign])
@pytest.mark.parametrize("route", ["input", "signal", "result"])
@driven
async def test_a_replay_sees_the_first_generated_values(driver, kind, route):
    sent, seen = {"part": str(2**70), "lines": {"a": [{}, {}]}}, []

    @step
    async def fetch() -> kind:
        return sent

    @workflow
    async def flow(order: kind | None):
        order = order or await (fetch() if route == "result" else wait_signal("order", type=kind))
        for _ in range(2):
            seen.append(order.generated())
            await sleep(60)
        return order.part == 2**70 if kind is Huge else order.part.rows == sent["part"]

    run_id = await driver.start(flow, sent if route == "input" else None)
    await driver.signal(run_id, "order", sent)
    await driver.execute(run_id, flow)
    assert await driver.result(run_id) is True
    assert len(seen) > 2
    assert seen == [seen[0]] * len(seen)


def test_a_field_whose_type_has_changed_is_validated_by_its_new_type():
    class Later(Huge):
        id: str = "none"

    first = payload.PLAIN.receive(payload.encode({"part": str(2**70)}), Huge, "the order")
    later = payload.PLAIN.receive(first.validated, Later, "the order")
    assert (later.value.id, later.value.at, later.validated) == ("none", first.value.at, b"")


def test_an_outcome_that_is_too_large_is_reported():
    class Padded(Base):
        text: Annotated[str, pydantic.AfterValidator(lambda one: one * 300_000)]

    sent = payload.encode({"text": "x"})
    received = payload.Payloads(checks=Checks(strict=False)).receive(sent, Padded, "the padded order")
    assert (len(received.value.text), received.validated) == (300_000, b"")
    with pytest.raises(PayloadError, match="the padded order is too large once validated"):
        payload.PLAIN.receive(sent, Padded, "the padded order")


def test_the_values_of_a_dict_stay_with_their_keys():
    keys = ["a", "b"]

    class Tokens(Huge):
        tokens: dict[str, str] = pydantic.Field(default_factory=lambda: {key: secrets.token_hex() for key in keys})

    first = payload.PLAIN.receive(payload.encode({"part": str(2**70)}), Tokens, "the order")
    keys.reverse()
    assert payload.PLAIN.receive(first.validated, Tokens, "the order").value.tokens == first.value.tokens


def test_a_replay_leaves_a_shared_container_alone():
    rates = {"EUR": [1]}

    class Priced(Huge):
        prices: dict[str, list[int]] = pydantic.Field(default_factory=lambda: rates)

    first = payload.PLAIN.receive(payload.encode({"part": str(2**70)}), Priced, "the order")
    rates["EUR"][0] = 2
    assert payload.PLAIN.receive(first.validated, Priced, "the order").value.prices == {"EUR": [1]}
    assert rates == {"EUR": [2]}

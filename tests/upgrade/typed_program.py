"""Workflows whose values differ between releases 0.6 and 0.7. Must run on every release since 0.6."""

import enum
from decimal import Decimal
from typing import NamedTuple

import pydantic

from kvstore.workflows import step, wait_signal, workflow


class Verdict(enum.Enum):
    APPROVED = enum.auto()


class Line(NamedTuple):
    price: Decimal
    verdict: Verdict


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


@step
def row() -> dict:
    return {"price": Decimal("1.5")}


@step
def line() -> Line:
    return Line(Decimal("1.5"), Verdict.APPROVED)


@step
def login() -> Login:
    return Login(password="secret")


@workflow
async def unhinted(key: str):
    first = await row()
    await wait_signal("go")
    return [str(one["price"] * 2) for one in (first, await row())]


@workflow
async def hinted(key: str):
    price, verdict = await line()
    await wait_signal("go")
    return [str(price * 2), verdict.name]


@workflow
async def secret(key: str):
    first = await login()
    await wait_signal("go")
    return first == await login()


WORKFLOWS = [unhinted, hinted, secret]

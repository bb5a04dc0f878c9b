"""Sample classes for payloads, and every route that a value can take to a run."""

from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from pathlib import PurePosixPath
from zoneinfo import ZoneInfo

import msgspec
import pydantic
from cryptography.fernet import Fernet

from kvstore.runs import records
from kvstore.runs.keys import RunKeys
from kvstore.workflows.values import payload
from kvstore.workflows.values.checks import Checks
from kvstore.workflows.values.signatures import Signature

TOKYO = datetime(2027, 1, 1, 8, tzinfo=timezone(timedelta(hours=9)))
BERLIN = ZoneInfo("Europe/Berlin")


@dataclass
class Yes:
    by: str


@dataclass
class No:
    by: str


class Cat(pydantic.BaseModel):
    name: str


class Fox(pydantic.BaseModel):
    name: str


class Order(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(strict=True, extra="allow")
    cents: int = pydantic.Field(alias="euros", gt=0)
    due: datetime | None = None
    pet: Cat | Fox | None = None
    token: pydantic.SecretStr | None = None
    link: pydantic.HttpUrl | None = None
    path: PurePosixPath | None = None

    @pydantic.field_validator("cents")
    @classmethod
    def to_cents(cls, euros):
        return euros * 100


class Money:
    def __init__(self, cents):
        self.cents = cents

    def __repr__(self):
        return f"Money({self.cents})"


class MoneyConverter:
    def handles(self, kind):
        return kind is Money

    def encode(self, value):
        return value.cents

    def decode(self, kind, stored):
        return kind(stored)


class Encryption:
    def __init__(self):
        cipher = Fernet(Fernet.generate_key())
        self.encode, self.decode = cipher.encrypt, cipher.decrypt


class Xor:
    """Like many ciphers, it decodes with any key."""

    def __init__(self, key):
        self.key = key
        self.broken = False

    def encode(self, data):
        if self.broken:
            raise ConnectionError("no key service")
        return bytes(byte ^ self.key for byte in data)

    def decode(self, data):
        return bytes(byte ^ self.key for byte in data)


PAYLOADS = payload.Payloads(MoneyConverter(), Xor(7))


def signature(hint):
    def function(value): ...

    function.__annotations__ = {"value": hint, "return": hint}
    return Signature(function, "f")


def routes(value, hint):
    """The value as an argument, as a result, as a signal, and as the argument of a workflow started by name."""
    one = signature(hint)
    yield one.decode_arguments(one.encode_arguments([value], payloads=PAYLOADS), PAYLOADS)[0][0]
    yield one.decode_result(one.encode_result(value, PAYLOADS), PAYLOADS)
    yield PAYLOADS.decode(PAYLOADS.encode(value), hint)
    yield one.decode_arguments(payload.encode_input([value], "f", PAYLOADS), PAYLOADS)[0][0]


def from_json(value, hint):
    return signature(hint).decode_arguments(msgspec.msgpack.encode([value]))[0][0]


def payloads_of_0_6():
    """Writes and reads as that release did."""
    (checks := Checks()).begin(None, rules=True, typed=False)
    return payload.Payloads(checks=checks)


async def as_of_0_6(kv, run_id):
    """Store the run's journal again without the flag that the release lacks."""
    for item in [item async for item in kv.scan(prefix=RunKeys(run_id).journal)]:
        entry = records.decode(records.Entry, item.value)
        await kv.put(item.key, records.encode(msgspec.structs.replace(entry, typed=False)))

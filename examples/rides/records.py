"""Trips, their index by state, and the queue of notices.

trips/ID                   the trip, as JSON
trips-by-state/STATE/ID    the index; its values are empty
"""

from typing import Annotated, Literal

from pydantic import BaseModel, Field

from kvstore.client import Client, Transaction
from kvstore.recipes import Queue

type Name = Annotated[str, Field(pattern=r"^[a-z0-9-]{1,40}$")]  # no slash, so it is safe in keys and run ids
type State = Literal["requested", "underway", "ended", "cancelled", "unpaid"]


class Refused(Exception):
    """The request does not fit the records. Nothing was written."""


class Booking(BaseModel, frozen=True):
    id: Name  # chosen by the caller, so that a repeated request is recognized
    rider: Name
    driver: Name
    cents: int = Field(gt=0, le=1_000_000)


class Trip(BaseModel, frozen=True):
    booking: Booking
    state: State


class Notice(BaseModel, frozen=True):
    to: str
    text: str


async def load(txn: Transaction, id: str) -> Trip:
    if (stored := await txn.get(f"trips/{id}")) is None:
        raise Refused(f"there is no trip {id}")
    return Trip.model_validate_json(stored)


def save(txn: Transaction, booking: Booking, state: State, *, was: State | None) -> None:
    """The only writer of trips, so the index always agrees with them."""
    if was is not None:
        txn.delete(f"trips-by-state/{was}/{booking.id}")
    txn.put(f"trips-by-state/{state}/{booking.id}", "")
    txn.put(f"trips/{booking.id}", Trip(booking=booking, state=state).model_dump_json())


async def page(txn: Transaction, state: State, after: str | None, limit: int) -> list[Trip]:
    prefix = f"trips-by-state/{state}/"
    entries = await txn.scan(prefix=prefix, after=prefix + after if after else None, limit=limit)
    keys = [f"trips/{entry.key.decode().removeprefix(prefix)}" for entry in entries]
    return [Trip.model_validate_json(stored) for stored in await txn.get_many(keys) if stored is not None]


def notices(kv: Client) -> Queue[Client]:
    return Queue(kv, "notices")


async def notify(kv: Client, txn: Transaction, to: str, text: str) -> None:
    """The notice is queued only if the transaction commits."""
    await notices(kv).enqueue(Notice(to=to, text=text).model_dump_json(), txn=txn)

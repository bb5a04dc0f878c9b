"""What the backend offers its callers. Each call is safe to repeat, also after a timeout.

It authenticates nobody: the web layer that calls it must decide which city a request may use.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from pydantic import validate_call

from kvstore.client import Client, Transaction
from kvstore.recipes import Message
from kvstore.workflows import NotPublished, RunConflict, RunNotFound, Worker, Workflows

from . import providers, records
from .drivers import Action, command
from .records import Booking, Name, Notice, Refused, State, Trip
from .trips import free_driver, ride

CITIES = "city-*"
ANSWER_SECONDS = 60  # after this, a call that waits for a run raises TimeoutError, and the run goes on


@asynccontextmanager
async def serving(kv: Client) -> AsyncIterator[None]:
    """One worker and one consumer loop serve all cities, also those that are created later."""
    async with (
        Worker(kv, [ride, command], keyspaces=CITIES),
        records.notices(kv).consume(deliver, keyspaces=CITIES, concurrency=20, timeout=30),
    ):
        yield


async def deliver(message: Message) -> None:
    notice = Notice.model_validate_json(message.value)
    await providers.send_text(f"{message.keyspace}/{message.id}", notice.to, notice.text)


class City:
    """One tenant. This uses the connections of `kv` and makes no request, so create one whenever you need it."""

    def __init__(self, kv: Client, name: str) -> None:
        self.kv = kv.in_keyspace(f"city-{name}")
        self.runs = Workflows(self.kv)

    @validate_call
    async def set_shift(self, driver: Name, *, on: bool, request: Name) -> bool:
        """Returns False during a trip. A repeated `request` gets its first answer, until the run's retention ends."""
        action: Action = "start_shift" if on else "end_shift"
        run = await self.runs.start(command, driver, action, id=f"shift/{driver}/{request}")
        return await self.runs.result(run, timeout=ANSWER_SECONDS)

    async def book(self, booking: Booking) -> State:
        """Returns the trip's state, once it has a driver or has been cancelled."""
        if await self.kv.get(f"trips/{booking.id}") is None:  # the record outlives the run and its id
            with suppress(RunConflict):  # another booking has this id, as the comparison below finds
                await self.runs.start(ride, booking, id=f"ride/{booking.id}")
        with suppress(NotPublished, RunNotFound):  # the run was rolled back, or its retention has ended
            await self.runs.published(f"ride/{booking.id}", "underway", timeout=ANSWER_SECONDS)
        trip = await self.trip(booking.id)
        if trip.booking != booking:
            raise Refused(f"{booking.id} is the id of another trip")
        return trip.state

    async def end(self, id: str) -> None:
        """The record, its index, the totals, the signal, the driver's command and the notices commit together."""

        async def record(txn: Transaction) -> None:
            trip = await records.load(txn, id)
            if trip.state in ("ended", "unpaid"):  # a repeated request
                return
            if trip.state != "underway":
                raise Refused(f"{id} is {trip.state}")
            booking = trip.booking
            records.save(txn, booking, "ended", was=trip.state)
            txn.incr("totals/trips")  # reads nothing, so the trips of a city do not conflict
            txn.incr("totals/cents", booking.cents)
            await self.runs.signal_in(txn, f"ride/{id}", "ended", None)
            await free_driver(self.kv, txn, booking)
            for person in (booking.rider, booking.driver):
                await records.notify(self.kv, txn, person, f"{id} has ended, for {booking.cents} cents")

        try:
            await self.kv.transact(record)
        except RunConflict as error:  # the saga has begun to roll back, and takes no more signals
            raise Refused(f"{id} is being cancelled") from error

    async def trip(self, id: str) -> Trip:
        return await self.kv.transact(lambda txn: records.load(txn, id))

    async def trips(self, state: State, *, after: str | None = None, limit: int = 50) -> list[Trip]:
        """A page in the order of ids. For the next one, pass the last id as `after`."""
        return await self.kv.transact(lambda txn: records.page(txn, state, after, min(limit, 100)))

    async def totals(self) -> dict[str, int]:
        """The number and the fares of the trips that have ended, paid or not. A scan shows them at one moment."""
        return {
            item.key.decode().removeprefix("totals/"): int(item.value) async for item in self.kv.scan(prefix="totals/")
        }

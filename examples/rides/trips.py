"""The payment saga: one run for each trip, from its booking until its fare is captured or refunded."""

from datetime import timedelta

from kvstore.client import Client, Transaction
from kvstore.workflows import FailRun, Workflows, compensate, current, publish, step, wait_signal, workflow

from . import providers, records
from .drivers import command
from .records import Booking

LONGEST_TRIP = timedelta(hours=12)


@workflow
async def ride(booking: Booking) -> None:
    payment = f"{current().keyspace}/{booking.id}"  # all cities use one bank
    await request(booking)
    compensate(abandon, booking)
    compensate(providers.refund, payment)  # before the hold, which may act even if it gets no answer
    await providers.hold(payment, booking.rider, booking.cents)
    if not await command(booking.driver, "take", booking.id):
        raise FailRun(f"{booking.driver} is not available")
    await depart(booking)
    await publish("underway", True)
    await wait_signal("ended", timeout=LONGEST_TRIP)
    await providers.capture(payment)


@step(transactional=True)
async def request(txn: Transaction, booking: Booking) -> None:
    """The caller does not write this record: a run that is cancelled before it begins could not close it."""
    records.save(txn, booking, "requested", was=None)


@step(transactional=True)
async def depart(txn: Transaction, booking: Booking) -> None:
    records.save(txn, booking, "underway", was="requested")
    await records.notify(current().kv, txn, booking.rider, f"{booking.driver} is on the way")


@step(transactional=True)
async def abandon(txn: Transaction, booking: Booking) -> None:
    kv, was = current().kv, (await records.load(txn, booking.id)).state
    if was == "ended":  # the trip took place, but its fare could not be captured
        records.save(txn, booking, "unpaid", was=was)
        await records.notify(kv, txn, booking.rider, f"the payment for {booking.id} failed")
    else:
        records.save(txn, booking, "cancelled", was=was)
        await records.notify(kv, txn, booking.rider, f"{booking.id} is cancelled")
        await free_driver(kv, txn, booking)


async def free_driver(kv: Client, txn: Transaction, booking: Booking) -> None:
    """The command does nothing if the driver never took this trip."""
    await Workflows(kv).start_in(txn, command, booking.driver, "drop", booking.id, id=f"drop/{booking.id}")

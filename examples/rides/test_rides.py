"""Run these with `pytest examples/rides`. They need pytest-asyncio in `auto` mode."""

import asyncio

import pytest

from kvstore.workflows import RunCancelled, RunFailed, step

from . import providers
from .records import Booking, Refused
from .service import City, serving
from .trips import ride


class Outside:
    """Replaces the providers. Like real ones, it recognizes a repeated call by its id."""

    def __init__(self, monkeypatch):
        self.monkeypatch, self.payments, self.texts, self.new_text = monkeypatch, {}, {}, asyncio.Event()
        for function in (self.hold, self.capture, self.refund, self.offer):
            self.replace(function.__name__, function)
        monkeypatch.setattr(providers, "send_text", self.send_text)

    def replace(self, name, function):
        """A workflow looks its steps up when it calls them, so a step is replaced like any other attribute."""
        self.monkeypatch.setattr(providers, name, step(function, name=name, backoff=0, no_retry=providers.Declined))

    async def hold(self, payment, rider, cents):
        self.payments.setdefault(payment, "held")

    async def capture(self, payment):
        self.payments[payment] = "captured"

    async def refund(self, payment):
        self.payments[payment] = "refunded"

    async def offer(self, city, driver, trip):
        return True

    async def send_text(self, id, to, text):
        self.texts[id] = f"{to}: {text}"
        self.new_text.set()

    async def sent(self, count):
        while len(self.texts) < count:
            self.new_text.clear()
            await self.new_text.wait()
        return sorted(self.texts.values())


@pytest.fixture
def outside(monkeypatch):
    return Outside(monkeypatch)


@pytest.fixture
async def kv(kvstore_cluster, outside):
    async with kvstore_cluster.client(timeout=30) as kv, serving(kv):
        yield kv


@pytest.fixture
async def oslo(kv):
    return await open_city(kv, "oslo")


async def open_city(kv, name):
    await kv.create_keyspace(f"city-{name}")
    city = City(kv, name)
    assert await city.set_shift("dan", on=True, request="morning")
    return city


def booking(id, driver="dan", cents=1250):
    return Booking(id=id, rider="ada", driver=driver, cents=cents)


async def ids(city, state, **paging):
    return [trip.booking.id for trip in await city.trips(state, **paging)]


async def decline(*arguments):
    raise providers.Declined


async def test_repeated_requests_make_one_trip(oslo, outside):
    assert await asyncio.gather(*(oslo.book(booking("t1")) for _ in range(3))) == ["underway"] * 3
    await asyncio.gather(*(oslo.end("t1") for _ in range(3)))
    await oslo.runs.result("ride/t1")
    await oslo.runs.delete("ride/t1")  # as when its retention ends
    assert await oslo.book(booking("t1")) == "ended"
    with pytest.raises(Refused, match="another trip"):
        await oslo.book(booking("t1", cents=1))
    assert outside.payments == {"city-oslo/t1": "captured"}
    assert await oslo.totals() == {"trips": 1, "cents": 1250}
    assert [await ids(oslo, state) for state in ("requested", "underway", "ended")] == [[], [], ["t1"]]
    ended = "t1 has ended, for 1250 cents"
    assert await outside.sent(3) == ["ada: dan is on the way", f"ada: {ended}", f"dan: {ended}"]


async def test_of_two_bookings_with_one_id_one_is_refused(oslo):
    answers = await asyncio.gather(*(oslo.book(booking("t1", cents=cents)) for cents in (1, 2)), return_exceptions=True)
    assert sorted(map(str, answers)) == ["t1 is the id of another trip", "underway"]


async def test_cities_share_nothing(kv, oslo, outside):
    lima = await open_city(kv, "lima")
    assert [await city.book(booking("t1")) for city in (oslo, lima)] == ["underway", "underway"]
    await lima.end("t1")
    await lima.runs.result("ride/t1")
    assert outside.payments == {"city-oslo/t1": "held", "city-lima/t1": "captured"}
    assert (await oslo.totals(), await lima.totals()) == ({}, {"trips": 1, "cents": 1250})
    assert (await outside.sent(4)).count("ada: dan is on the way") == 2


async def test_a_driver_takes_one_trip_at_a_time(oslo, outside):
    async def think(city, driver, trip):
        await asyncio.sleep(0.1)  # without the limit, the other commands would now read "free" too
        return True

    outside.replace("offer", think)
    states = await asyncio.gather(*(oslo.book(booking(id)) for id in ("t1", "t2", "t3")))
    assert sorted(states) == ["cancelled", "cancelled", "underway"]
    assert sorted(outside.payments.values()) == ["held", "refunded", "refunded"]
    assert not await oslo.set_shift("dan", on=False, request="noon")
    await oslo.end(*await ids(oslo, "underway"))
    assert not await oslo.set_shift("dan", on=False, request="noon")  # a repetition gets the first answer
    assert await oslo.set_shift("dan", on=False, request="evening")


async def test_a_hold_whose_answer_is_lost_is_refunded(oslo, outside):
    async def hold_without_answer(payment, rider, cents):
        await outside.hold(payment, rider, cents)
        raise TimeoutError

    outside.replace("hold", hold_without_answer)
    assert await oslo.book(booking("t1")) == "cancelled"
    assert outside.payments == {"city-oslo/t1": "refunded"}
    assert await outside.sent(1) == ["ada: t1 is cancelled"]


async def test_a_declined_capture_leaves_the_trip_unpaid(oslo, outside):
    outside.replace("capture", decline)
    await oslo.book(booking("t1"))
    await oslo.end("t1")
    with pytest.raises(RunFailed, match="Declined"):
        await oslo.runs.result("ride/t1")
    assert (await ids(oslo, "ended"), await ids(oslo, "unpaid")) == ([], ["t1"])
    assert outside.payments == {"city-oslo/t1": "refunded"}


async def test_a_trip_that_is_being_cancelled_cannot_end(oslo, outside):
    refunding, proceed = asyncio.Event(), asyncio.Event()

    async def slow_refund(payment):
        refunding.set()
        await proceed.wait()

    outside.replace("refund", slow_refund)
    await oslo.book(booking("t1"))
    await oslo.runs.cancel("ride/t1")
    await refunding.wait()
    with pytest.raises(Refused, match="being cancelled"):
        await oslo.end("t1")
    proceed.set()
    with pytest.raises(RunCancelled):
        await oslo.runs.result("ride/t1")
    assert (await ids(oslo, "cancelled"), await oslo.totals()) == (["t1"], {})
    assert await oslo.book(booking("t2")) == "underway"  # the driver is free again


async def test_trips_are_listed_in_pages(oslo):
    await asyncio.gather(*(oslo.book(booking(f"t{number}", driver=f"absent-{number}")) for number in range(3)))
    assert await ids(oslo, "cancelled", limit=2) == ["t0", "t1"]
    assert await ids(oslo, "cancelled", limit=2, after="t1") == ["t2"]
    assert await ids(oslo, "cancelled", limit=2, after="t2") == []


async def test_a_booking_that_is_cancelled_before_it_begins_leaves_no_trip(oslo, outside):
    await oslo.runs.cancel(await oslo.runs.start(ride, booking("t1"), id="ride/t1", delay=3600))
    with pytest.raises(Refused, match="there is no trip"):
        await oslo.book(booking("t1"))
    assert (await ids(oslo, "requested"), outside.payments) == ([], {})

"""examples/rides in simulation: nodes fail, the service is killed, and every request is sent twice."""

import asyncio
from collections import Counter

import pytest

import jepsen
from examples.rides import providers
from examples.rides.records import Booking, notices
from examples.rides.service import City, serving
from kvstore.client import KVError
from kvstore.workflows import RunFailed, step

CITIES, DRIVERS, TRIPS = ("oslo", "lima"), ("dan", "eve"), 8


class Providers:
    """Each call acts, and then takes a while to answer, so that a crash can come in between."""

    def __init__(self, monkeypatch):
        self.payments, self.texts, self.calls, self.called = {}, {}, Counter(), asyncio.Event()
        for name, state in {"hold": "held", "capture": "captured", "refund": "refunded"}.items():
            monkeypatch.setattr(providers, name, step(self.bank(state), name=name))
        monkeypatch.setattr(providers, "send_text", self.send_text)

    def bank(self, state):
        async def call(payment, *_):
            self.payments.setdefault(payment, []).append(state)
            self.calls[payment, state] += 1
            self.called.set()
            await asyncio.sleep(0.5)

        return call

    async def send_text(self, id, to, text):
        self.texts[id] = text
        await asyncio.sleep(0.5)


async def twice(call):
    async def until_answered():
        while True:
            try:
                return await call()
            except KVError, TimeoutError:
                await asyncio.sleep(1)

    first, second = await asyncio.gather(until_answered(), until_answered())
    assert first == second
    return first


async def drive(city, driver, numbers):
    """Two riders compete for the driver in each round. Returns the trips that took place."""
    assert await twice(lambda: city.set_shift(driver, on=True, request="morning"))
    taken = []
    for pair in zip(numbers[::2], numbers[1::2], strict=True):
        bookings = [Booking(id=f"t{number}", rider="ada", driver=driver, cents=100 + number) for number in pair]
        states = await asyncio.gather(*(twice(lambda one=one: city.book(one)) for one in bookings))
        assert sorted(states) == ["cancelled", "underway"]
        taken.append(bookings[states.index("underway")])
        await twice(lambda: city.end(taken[-1].id))
        await city.runs.result(f"ride/{taken[-1].id}")
    assert await twice(lambda: city.set_shift(driver, on=False, request="evening"))
    return taken


async def check_day(city, outside):
    shifts = (drive(city, driver, range(TRIPS)[number::2]) for number, driver in enumerate(DRIVERS))
    taken = {booking.id: booking.cents for shift in await asyncio.gather(*shifts) for booking in shift}
    assert await city.totals() == {"trips": TRIPS // 2, "cents": sum(taken.values())}
    assert [trip.booking.id for trip in await city.trips("ended")] == sorted(taken)
    assert await city.kv.count(prefix="trips-by-state/") == TRIPS
    for id in (f"t{number}" for number in range(TRIPS)):
        if id not in taken:
            with pytest.raises(RunFailed, match="not available"):
                await city.runs.result(f"ride/{id}")
        calls = outside.payments[f"{city.kv.keyspace}/{id}"]
        assert list(dict.fromkeys(calls)) == ["held", "captured" if id in taken else "refunded"]
    while (left := await notices(city.kv).counts()).ready or left.claimed or left.delayed:  # noqa: ASYNC110
        await asyncio.sleep(1)
    texts = [text for id, text in outside.texts.items() if id.startswith(city.kv.keyspace)]
    assert len(texts) == 3 * len(taken) + (TRIPS - len(taken))


@pytest.mark.slow
def test_each_effect_happens_once(monkeypatch):
    async def program(cluster):
        outside = Providers(monkeypatch)

        async def service():
            async with cluster.client() as kv, serving(kv):
                await asyncio.Event().wait()

        async def crash_and_restart():
            for _ in range(4):
                process = cluster.spawn(service)
                for _ in range(cluster.random.randint(1, 3)):
                    outside.called.clear()
                    await outside.called.wait()
                await asyncio.sleep(cluster.random.uniform(0, 0.7))
                await cluster.kill(process)
            cluster.spawn(service)

        async with cluster.client() as kv:
            for name in CITIES:
                await kv.create_keyspace(f"city-{name}")
            crashes = asyncio.create_task(crash_and_restart())
            await asyncio.gather(*(check_day(City(kv, name), outside) for name in CITIES))
            crashes.cancel()
        return max(outside.calls.values())

    results = jepsen.simulate(program, seeds=3)
    assert max(result.value for result in results) > 1, "no crash interrupted a call to the bank"

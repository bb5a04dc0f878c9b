"""Two cities each have one driver and two riders. The second rider finds the driver busy, and is refunded."""

import asyncio
import sys
from uuid import uuid4

from kvstore.client import Client

from .records import Booking, notices
from .service import City, serving


async def main(endpoints: str) -> None:
    async with Client(endpoints, timeout=30) as kv, serving(kv):
        for name in ("oslo", "lima"):
            await kv.create_keyspace(f"city-{name}")
            city = City(kv, name)
            await city.set_shift("dan", on=True, request=uuid4().hex)
            first, second = (
                Booking(id=f"trip-{uuid4().hex[:8]}", rider=rider, driver="dan", cents=1250) for rider in ("ada", "bo")
            )
            for booking in (first, second):
                print(f"{name}: the trip of {booking.rider} is {await city.book(booking)}")
            await city.end(first.id)
            await city.runs.result(f"ride/{first.id}", timeout=60)
            print(f"{name}: {await city.totals()}")
            async with asyncio.timeout(60):  # a service would go on running
                while (left := await notices(city.kv).counts()).ready or left.claimed:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:7001"))

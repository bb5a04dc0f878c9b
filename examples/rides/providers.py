"""Stand-ins that print, for the bank, the drivers' app and a text message gateway. The tests replace them.

A crash can repeat any of these calls. Each therefore has an id, by which a real provider recognizes the repetition.
"""

from kvstore.workflows import step


class Declined(Exception):
    """The bank's final answer."""


@step(timeout=30, no_retry=Declined)
async def hold(payment: str, rider: str, cents: int) -> None:
    print(f"bank: {payment} holds {cents} cents of {rider}")


@step(timeout=30, retries=10, no_retry=Declined)
async def capture(payment: str) -> None:
    print(f"bank: {payment} is captured")


@step(timeout=30)
async def refund(payment: str) -> None:
    """Returns what the payment has held or captured, if anything. The bank declines that id from then on."""
    print(f"bank: {payment} is refunded")


@step(timeout=30)
async def offer(city: str, driver: str, trip: str) -> bool:
    """Returns whether the driver accepts the trip."""
    print(f"app: {driver} in {city} accepts {trip}")
    return True


async def send_text(id: str, to: str, text: str) -> None:
    print(f"text to {to}: {text}")

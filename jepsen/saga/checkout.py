"""A saga whose steps call other services, which can be slow or down. Each service keeps a ledger of its effects.

Invariant: a service applies an idempotency key once, so a second effect means that the library made a second call.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass

from kvstore.client import KVError
from kvstore.workflows import FailRun, Step, compensate, current, emit, shield, step, wait_signal, workflow

LEDGER = "checkout/ledger/"  # PURCHASE/ACTION/KEY
STATES = "checkout/state/"  # PURCHASE/ACTION
DOWN = b"down"  # the service refuses the call
SLOW = b"slow"  # it acts at once, and withholds its answer
LOST = b"lost"  # it acts, and its answer never arrives
POLL_SECONDS = 0.2
RETRIES = 2
OFFER = ("Pay", "100", "euros")
WRONG_OFFER = ("Pay", "10")


@dataclass(frozen=True)
class Purchase:
    id: str
    coupon: bool = False
    misquoted: bool = False  # the first attempt of its offer is wrong, and then fails


async def _persist[T](request: Callable[[], Awaitable[T]]) -> T:
    """The store stands for the services' own, so its outages must not fail a step."""
    while True:
        with suppress(KVError):
            return await request()
        await asyncio.sleep(POLL_SECONDS)


async def _call(purchase: str, action: str) -> None:
    kv, key = current().kv, f"{LEDGER}{purchase}/{action}/{current().idempotency_key}"

    async def state() -> object:
        return await _persist(lambda: kv.get(f"{STATES}{purchase}/{action}", timeout=math.inf))

    if await state() == DOWN:
        raise ConnectionRefusedError(f"the service for {action} is down")
    await _persist(lambda: kv.put(key, "", timeout=math.inf))
    while await state() == SLOW:  # noqa: ASYNC110
        await asyncio.sleep(POLL_SECONDS)
    if await state() == LOST:
        raise TimeoutError(f"the service for {action} has not answered")


@step(retries=RETRIES, backoff=POLL_SECONDS)
async def reserve(purchase: Purchase) -> str:
    """Returns what `release` needs."""
    await _call(purchase.id, "reserve")
    return f"hold for {purchase.id}"


@step(retries=RETRIES, backoff=POLL_SECONDS)
async def release(hold: str) -> None:
    await _call(hold.removeprefix("hold for "), "release")


@step(retries=RETRIES, backoff=POLL_SECONDS)
async def offer(purchase: Purchase) -> None:
    wrong = purchase.misquoted and current().attempt == 1
    for word in WRONG_OFFER if wrong else OFFER:
        await emit("offer", word)
    await _call(purchase.id, "offer")
    if wrong:
        raise ConnectionError("the offer was cut short")


def _action(name: str) -> Step[[Purchase], None]:
    async def act(purchase: Purchase) -> None:
        await _call(purchase.id, name)

    # Forks begin at `ship`. Its refusal is final, or a crash before it would leave a doubt, for which they need force.
    final = ConnectionRefusedError if name == "ship" else ()
    return step(name=name, retries=RETRIES, backoff=POLL_SECONDS, no_retry=final)(act)


charge, refund, ship, receipt = map(_action, ("charge", "refund", "ship", "receipt"))
debit, credit, reverse = map(_action, ("debit", "credit", "reverse"))


async def until_approved(purchase: Purchase) -> None:
    hold = await reserve(purchase)
    compensate(release, hold)
    await charge(purchase)
    compensate(refund, purchase)
    await offer(purchase)
    if not await wait_signal("approval", type=bool):
        raise FailRun("not approved")


async def deliver(purchase: Purchase) -> None:
    with shield():  # the seller is paid
        await debit(purchase)
        await credit(purchase)
        compensate(reverse, purchase)
    await ship(purchase)
    await receipt(purchase)


@workflow(name="checkout")
async def checkout(purchase: Purchase) -> None:
    await until_approved(purchase)
    await deliver(purchase)


@workflow(name="careful_checkout", on_error="pause")
async def careful_checkout(purchase: Purchase) -> None:
    await until_approved(purchase)
    await deliver(purchase)


WORKFLOWS = (checkout, careful_checkout)

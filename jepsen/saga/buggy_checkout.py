"""A release of `checkout` with a typo after its wait, which no replay of a waiting run reaches."""

from jepsen.saga.checkout import Purchase, careful_checkout, deliver, until_approved
from kvstore.workflows import current, workflow


@workflow(name="checkout")
async def checkout(purchase: Purchase) -> None:
    await until_approved(purchase)
    if purchase.coupon:
        current().logger.info("used the coupon %s", purchase.cupon)  # type: ignore[attr-defined]
    await deliver(purchase)


WORKFLOWS = (checkout, careful_checkout)

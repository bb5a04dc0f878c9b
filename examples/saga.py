"""An order saga: reserve an item, charge for it, wait for approval, then ship or refund.

Run `python examples/saga.py`. It starts a temporary cluster and a worker, and places three orders.
`make saga` runs 10,000 of these orders while workers and nodes fail.
"""

import asyncio
import logging
import sys
from dataclasses import dataclass

from kvstore.client import Transaction
from kvstore.workflows import FailRun, RunFailed, Worker, Workflows, compensate, current, step, wait_signal, workflow

log = logging.getLogger("shop")


@dataclass
class Order:
    id: str
    customer: str
    item: str
    price: int
    approval_seconds: float = 30 * 86_400


class Refused(FailRun):
    """The order cannot proceed, and a retry would not help. Any other exception of workflow code is a bug."""


@workflow
async def place_order(order: Order) -> str:
    await reserve(order)
    compensate(release, order)  # runs if the order fails or is cancelled from here on
    await charge(order)
    compensate(refund, order)
    await request_approval(order)
    # While it waits, the run exists only in the store. Any worker can continue it.
    if not await wait_signal("approval", timeout=order.approval_seconds):
        raise Refused("not approved")
    await ship(order)
    return "shipped"


@step(transactional=True)
async def reserve(txn: Transaction, order: Order) -> None:
    await book(txn, order, "reserve", f"stock/{order.item}", -1)


@step(transactional=True)
async def release(txn: Transaction, order: Order) -> None:
    await book(txn, order, "release", f"stock/{order.item}", 1)


@step(transactional=True)
async def charge(txn: Transaction, order: Order) -> None:
    await book(txn, order, "charge", f"balance/{order.customer}", -order.price)


@step(transactional=True)
async def refund(txn: Transaction, order: Order) -> None:
    await book(txn, order, "refund", f"balance/{order.customer}", order.price)


@step(transactional=True)
async def ship(txn: Transaction, order: Order) -> None:
    await book(txn, order, "ship", f"shipped/{order.item}", 1)


@step
async def request_approval(order: Order) -> None:
    """Stands for a call to another service. It may repeat after a crash, always with the same key."""
    log.info("%s request_approval %s", order.id, current().idempotency_key)


async def book(txn: Transaction, order: Order, action: str, account: str, amount: int) -> None:
    """Change an account and count the action. This need not be idempotent: a transactional step commits once."""
    log.info("%s %s", order.id, action)
    total_key, count_key = f"shop/{account}", f"shop/orders/{order.id}/{action}"
    total, count = (int(value or 0) for value in await txn.get_many([total_key, count_key]))
    if total + amount < 0:
        raise Refused(f"{account} is too low")
    txn.put(total_key, str(total + amount))
    txn.put(count_key, str(count + 1))


async def main() -> None:
    from kvstore.testing import LocalCluster  # only the demonstration needs the server

    async with LocalCluster(nodes=3) as cluster, cluster.client(timeout=30) as kv, Worker(kv, [place_order]):
        await kv.batch().put("shop/stock/lamp", "5").put("shop/balance/alice", "100").commit()
        runs = Workflows(kv)
        for order_id, price, approved in [("order-1", 30, True), ("order-2", 30, False), ("order-3", 500, None)]:
            await runs.start(place_order, Order(order_id, "alice", "lamp", price), id=order_id)
            if approved is not None:
                await runs.signal(order_id, "approval", approved)
            try:
                print(f"=> {await runs.result(order_id)}\n")
            except RunFailed as error:
                print(f"=> {error}\n")
        stock, balance = map(int, await kv.get_many(["shop/stock/lamp", "shop/balance/alice"]))
        print(f"lamps in stock: {stock}, Alice's balance: {balance}")


if __name__ == "__main__":
    logging.basicConfig(stream=sys.stdout, format="%(message)s", level=logging.ERROR)
    log.setLevel(logging.INFO)
    logging.getLogger("kvstore.workflows.worker").setLevel(logging.CRITICAL)  # main() prints the intended failures
    asyncio.run(main())

"""Consumers pay invoices from a queue, each exactly once. A malformed invoice becomes a dead letter.

Start a cluster with `kvstore dev`, then run `python examples/queue_jobs.py 127.0.0.1:7001`.
"""

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

from kvstore.client import SyncClient, SyncTransaction
from kvstore.recipes import ClaimLost, Message, Queue


def pay(invoices: Queue[SyncClient], message: Message, txn: SyncTransaction) -> None:
    invoices.ack(message, txn=txn)  # commits with the payment, or not at all
    txn.put("invoices/paid", str(int(txn.get("invoices/paid") or 0) + int(message.value)))


def consume(kv: SyncClient, invoices: Queue[SyncClient]) -> None:
    while message := invoices.claim(timeout=0):  # a service would wait, with claim()
        with suppress(ClaimLost):  # this consumer was too slow, and another has the message
            try:
                kv.transact(partial(pay, invoices, message))
            except ValueError as error:
                invoices.nack(message, error=error)


def main(endpoints: str) -> None:
    with SyncClient(endpoints, timeout=30) as kv, ThreadPoolExecutor() as pool:
        invoices = Queue(kv, "invoices", max_attempts=3, backoff=0)
        kv.delete("invoices/paid")
        for amount in ("10", "20", "thirty", "40"):
            invoices.enqueue(amount)
        list(pool.map(consume, [kv] * 3, [invoices] * 3))
        print("paid:", int(kv.get("invoices/paid") or 0))
        for letter in invoices.dead_letters():
            print(f"dead after {letter.attempts} attempts: {letter.value.decode()}")
            invoices.purge_dead(letter.id)


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:7001")

"""A driver is an entity: its state is the key drivers/NAME, and each command is a short run.

A transaction would not do, because a command may ask the driver's app between its read and its write.
"""

from typing import Literal

from kvstore.client import Transaction
from kvstore.workflows import current, step, workflow

from . import providers

type Action = Literal["start_shift", "end_shift", "take", "drop"]


@step(transactional=True)
async def read_driver(txn: Transaction, driver: str) -> str:
    return (await txn.get(f"drivers/{driver}") or b"off").decode()


@step(transactional=True)
async def write_driver(txn: Transaction, driver: str, state: str) -> None:
    txn.put(f"drivers/{driver}", state)


@workflow(concurrency=1, limit_key=lambda driver, *_: driver)  # one command at a time for each driver of each city
async def command(driver: str, action: Action, trip: str = "") -> bool:
    """Returns whether the command was accepted. Nothing else writes the key, so it cannot change meanwhile."""
    match action, await read_driver(driver):
        case "start_shift", "off" | "free":
            state = "free"
        case "end_shift", "off" | "free":
            state = "off"
        case "take", "free" if await providers.offer(current().keyspace, driver, trip):
            state = f"driving {trip}"
        case "drop", was if was == f"driving {trip}":
            state = "free"
        case _:
            return False
    await write_driver(driver, state)
    return True

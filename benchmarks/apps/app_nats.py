"""The producers and the consumer of a JetStream work queue with three replicas. The argument is the servers' URLs.

The server pushes as many messages as there are free slots, and confirms each acknowledgement.
"""

# mypy: disable-error-code="import-not-found"

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import nats
import uvloop

from benchmarks.apps import load
from benchmarks.apps.queue_load import Handler, Loads

NAME = "jobs"
TIMEOUT_SECONDS = 30


async def main(urls: str) -> None:
    connection = await nats.connect(urls.split(","), dont_randomize=True)
    jetstream = connection.jetstream(timeout=TIMEOUT_SECONDS)
    while True:
        try:
            await jetstream.add_stream(name=NAME, subjects=[NAME], num_replicas=3, retention="workqueue")
            break
        except nats.js.errors.APIError:  # the leader has yet to hear from its peers
            await asyncio.sleep(0.2)
    settings = {"durable_name": NAME, "deliver_subject": "deliveries", "ack_policy": "explicit"}

    @asynccontextmanager
    async def consuming(handler: Handler, slots: int) -> AsyncIterator[None]:
        async def handle(message: Any) -> None:
            handler(message.data)
            acknowledgements.create_task(message.ack_sync(TIMEOUT_SECONDS))

        await jetstream.add_consumer(NAME, **settings, max_ack_pending=slots)
        async with asyncio.TaskGroup() as acknowledgements:
            subscription = await connection.subscribe("deliveries", cb=handle)
            yield
        await subscription.unsubscribe()

    loads = Loads(partial(jetstream.publish, NAME), consuming)
    await load.answer(f"NATS {connection.connected_server_version}", loads.run)


if __name__ == "__main__":
    uvloop.run(main(sys.argv[1]))

"""The producers and the consumer loop of a kvstore queue. The argument is the endpoints."""

import sys
from contextlib import AbstractAsyncContextManager

import uvloop

from benchmarks.apps import load
from benchmarks.apps.queue_load import Handler, Loads
from kvstore import __version__
from kvstore.client import Client
from kvstore.recipes import Message, Queue


async def main(endpoints: str) -> None:
    async with Client(endpoints.split(",")) as kv:
        queue = Queue(kv, "jobs")

        def consuming(handler: Handler, slots: int) -> AbstractAsyncContextManager[object]:
            async def handle(message: Message) -> None:
                handler(message.value)

            return queue.consume(handle, concurrency=slots)

        await load.answer(f"kvstore {__version__}", Loads(queue.enqueue, consuming).run)


if __name__ == "__main__":
    uvloop.run(main(sys.argv[1]))

"""Distinguishes a slow leader from one that is gone, while a step of a commit awaits its response.

Sending a step again helps only if the shard has a new leader. With the same leader, the copy queues behind the original
and times out in the same way.

Invariant: these waits affect only progress. A step that is given up has an unknown outcome.
"""

import asyncio

from kvstore.base.errors import Timeout
from kvstore.base.shards import Route
from kvstore.operations import Mutation, Result, first_key
from kvstore.server.service.shards import Shards
from kvstore.wire.stream import Mutate

SLOW_STEP_MS = 15_000  # the longest wait for one leader
CHECK_SECONDS = 0.1


async def write_step(
    shards: Shards,
    keyspace: int,
    operation: Mutation,
    *,
    usual_ms: int,
    timeout_ms: int,
    route: Route | None = None,
    on_behalf: Mutate | None = None,
) -> Result:
    """Like `Shards.write`, but waits beyond `usual_ms` only while the shard keeps its leader."""
    loop, key = asyncio.get_running_loop(), first_key(operation)
    timer: asyncio.TimerHandle

    def leader() -> str | None:
        current = shards.router.find(keyspace, key)
        return None if current is None else current.leader

    def check() -> None:
        nonlocal timer
        if original is not None and leader() == original:
            timer = loop.call_later(CHECK_SECONDS, check)
        else:
            limit.reschedule(loop.time())

    original = leader()
    timer = loop.call_later(usual_ms / 1_000, check)
    try:
        async with asyncio.timeout(None) as limit:
            return await shards.write(keyspace, operation, timeout_ms=timeout_ms, route=route, on_behalf=on_behalf)
    except TimeoutError:
        raise Timeout from None
    finally:
        timer.cancel()

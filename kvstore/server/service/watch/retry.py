"""How watches retry their reads of a shard."""

import asyncio
from collections.abc import Awaitable, Callable

from kvstore.base.errors import KVError, Unavailable
from kvstore.base.limits import STREAM_REPLY_BYTES_MAX
from kvstore.server.router.forward import while_moving
from kvstore.wire.progress import transfer_seconds_max

RETRY_SECONDS = 0.05
SILENCE_SECONDS = 4.0  # a watch ends when one of its shards has not answered for this long


async def retrying[T](attempt: Callable[[], Awaitable[T]], seconds: float | None = None) -> T:
    """Repeat the attempt after temporary errors. Raises a permanent error, or Unavailable after `seconds`.

    By default, the limit is SILENCE_SECONDS, but a reply that is still arriving from another node is waited for.
    """
    reason = "it did not answer"
    moving_seconds_max = transfer_seconds_max(STREAM_REPLY_BYTES_MAX) if seconds is None else 0.0

    def postpone(until: float) -> None:
        if not timeout.expired():
            timeout.reschedule(max(timeout.when() or until, until + RETRY_SECONDS))

    try:
        async with asyncio.timeout(SILENCE_SECONDS if seconds is None else seconds) as timeout:
            while True:
                try:
                    with while_moving(moving_seconds_max, postpone):
                        return await attempt()
                except KVError as error:
                    if error.is_final:
                        raise
                    reason = error.message
                await asyncio.sleep(RETRY_SECONDS)
    except TimeoutError:
        raise Unavailable(f"this node cannot read a watched shard: {reason}") from None

"""The retry loop of tools and background tasks. The client's requests have their own, in client/retry.py.

Invariant: time is the event loop's, so that a simulation stays deterministic.
Invariant: a first attempt that succeeds costs only this call. A rewind makes one for each key, and a consumer for each
           message; tenacity would add some 30 µs to each.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable


async def retry[T, E: Exception](
    attempt: Callable[[], Awaitable[T]],
    errors: type[E] | tuple[type[E], ...],
    *,
    pause: Callable[[E, int], float],
    when: Callable[[E], bool] = lambda _: True,
    seconds: float = math.inf,
    tries: float = math.inf,
) -> T:
    """Repeats `attempt` after those `errors` that `when` accepts, for `seconds` from the first. Raises the last one.

    `pause` is called only if another attempt follows, with the error and the number of failures. It returns seconds.
    """
    failures, deadline = 0, math.inf
    while True:
        try:
            return await attempt()
        except errors as error:
            now = asyncio.get_running_loop().time()
            failures, deadline = failures + 1, min(deadline, now + seconds)
            if not when(error) or now >= deadline or failures >= tries:
                raise
            delay = pause(error, failures)
        await asyncio.sleep(delay)


def doubling(failures: int, first: float, longest: float = math.inf) -> float:
    """The pause after that many failures."""
    return min(first * 2.0 ** min(failures - 1, 64), longest)

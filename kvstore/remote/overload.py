"""Lets a restore or a rewind wait for a keyspace that is overloaded or at its rate limit."""

from collections.abc import Awaitable, Callable

from kvstore.base.errors import Overloaded
from kvstore.system.retries import retry

PATIENCE_SECONDS = 60.0  # how long to wait while the store refuses every request as overloaded


def patiently[T](call: Callable[[], Awaitable[T]]) -> Awaitable[T]:
    """Repeat a call that was refused without effect. The client gives up once the delay exceeds its timeout."""
    return retry(
        call,
        Overloaded,
        when=lambda error: error.definite,
        pause=lambda error, _: max(error.retry_after_ms, 10) / 1_000,
        seconds=PATIENCE_SECONDS,
    )

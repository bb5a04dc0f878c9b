"""The log and the timers of a worker's background tasks."""

import logging

from kvstore.client import Client

log = logging.getLogger("kvstore.workflows.worker")


def now_ms(kv: Client) -> int:
    return int(kv.time() * 1000)


def timer_seconds(remaining: float) -> float:
    """Divides a long wait, because the loop's clock drifts from the store's."""
    return max(0.001, min(remaining, max(60.0, remaining / 2)))

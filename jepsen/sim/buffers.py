"""Shrinks the buffers and pages of watches, and the memory for timers, which the workloads would never fill."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

SMALL = {
    "kvstore.client.features.subscription.WINDOW_BYTES": 400,
    "kvstore.client.features.subscription.CREDIT_STEP_BYTES": 100,
    "kvstore.server.replica.countdown.LOAD_STEP": 3,
    "kvstore.server.replica.timer_queue.NEAR_MS": 1_000,
    "kvstore.server.replica.timer_queue.PARTITION_MAX": 16,
    "kvstore.server.replica.timer_queue.POOL_BYTES": 500,
    "kvstore.server.service.watch.deltas.PAGE_BYTES": 4_000,
    "kvstore.server.service.watch.recent.BYTES_MAX": 4_000,
    "kvstore.server.state.apply.Executor.many_keys": 1,
    "kvstore.server.state.history_reads.READ_BYTES_MAX": 16_000,
    "kvstore.storage.state.lookup.TOGETHER_KEYS_MIN": 1,
}
SMALL_DELETES = {
    "kvstore.server.state.nested.SPREAD_KEYS": 1,
    "kvstore.server.state.large_delete.STEP_KEYS": 1,
    "kvstore.server.state.history_reads.PART_COST_BYTES": 1 << 30,
    "kvstore.server.api.etcd.watch_events.RESPONSE_BYTES": 100,
}
"""An etcd delete of a few keys takes an entry for each, and watchers read each key separately."""


@contextmanager
def small_buffers(*, deletes: bool = False) -> Iterator[None]:
    """Slow readers then run out of credit, and catch up from history in several pages. Most timers are not held.

    Writes and lookups of any size take the paths for many keys.
    """
    with ExitStack() as stack:
        for name, value in (SMALL | SMALL_DELETES if deletes else SMALL).items():
            stack.enter_context(patch(name, value))
        yield

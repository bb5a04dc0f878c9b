"""The client that a step gets as `current().kv`: the worker's own on its event loop, and a blocking one in threads.

Invariant: a plain function never gets the asynchronous client, whose calls do nothing without `await`.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

from kvstore.client import Client, SyncClient

PLAIN: ContextVar[bool] = ContextVar("inside a plain step", default=False)


@dataclass(slots=True)
class _Shared:
    loop: asyncio.AbstractEventLoop
    blocking: SyncClient | None
    owned: bool
    workers: int = 0


_SERVED: dict[Client, _Shared] = {}  # the clients of running workers. Each entry changes only on its client's loop


def serving(kv: Client, given: Client | SyncClient) -> AbstractContextManager[None]:
    """Offer a worker's client to steps. `given` is the client that the worker was created with."""
    if isinstance(given, SyncClient):
        return _offering(kv, lambda: given, owned=False)
    return _offering(kv, lambda: SyncClient.like(kv), owned=True)


def serving_tenant(kv: Client, parent: Client) -> AbstractContextManager[None]:
    """Likewise for one keyspace of a worker that is `serving` with `parent`. All share one blocking client."""
    blocking = _SERVED[parent].blocking
    return _offering(kv, lambda: blocking and blocking.in_keyspace(kv.keyspace), owned=False)


@contextmanager
def _offering(kv: Client, blocking: Callable[[], SyncClient | None], *, owned: bool) -> Iterator[None]:
    if (shared := _SERVED.get(kv)) is None:
        shared = _SERVED[kv] = _Shared(asyncio.get_running_loop(), blocking(), owned)
    shared.workers += 1
    try:
        yield
    finally:
        shared.workers -= 1
        if not shared.workers:
            del _SERVED[kv]
            if shared.owned and shared.blocking is not None:
                shared.blocking.close()


def for_step(kv: Client) -> Client | SyncClient:
    if (shared := _SERVED.get(kv)) is None:
        raise RuntimeError("current().kv is closed, because the worker has stopped")
    if asyncio._get_running_loop() is shared.loop:
        if PLAIN.get():
            raise RuntimeError(
                "this plain step runs on the worker's event loop, because it is transactional or an async step calls "
                "it: define it with `async def` to use current().kv"
            )
        return kv
    if shared.blocking is None:
        raise RuntimeError("a simulated client cannot block: define the step with `async def` to use current().kv")
    return shared.blocking

"""Makes asynchronous recipes usable with both clients.

Invariant: a recipe's coroutines run on its client's event loop. Other threads only read attributes.
"""

import functools
import os
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Concatenate, Self, cast, overload

from kvstore.client import Client, DiskFull, Event, SyncClient, SyncTransaction, Transaction


@dataclass(frozen=True)
class _InCaller:
    """The rest of a bridged method, which blocks and must therefore run in the calling thread."""

    call: Callable[[], object]


async def finish_in[T](txn: Transaction | SyncTransaction, key: bytes | None, finish: Callable[[bytes | None], T]) -> T:
    """Read `key`, if any, in the transaction, and pass its value to `finish`. A bridged method must return this."""
    if isinstance(txn, SyncTransaction):
        return cast(T, _InCaller(lambda: finish(txn.get(key) if key else None)))
    return finish(await txn.get(key) if key else None)


class Recipe[C: Client | SyncClient]:
    def __init__(self, kv: C) -> None:
        if not isinstance(kv, Client | SyncClient):
            raise TypeError(f"expected a Client or SyncClient, not {type(kv).__name__}")
        self._kv: C = kv
        self._opened_by: int | None = None  # a process id

    def _blocking(self) -> SyncClient:
        if not isinstance(self._kv, SyncClient):
            raise TypeError("with a Client, use `async with` and `async for`")
        return self._kv

    def _asynchronous(self) -> Client:
        if not isinstance(self._kv, Client):
            raise TypeError("with a SyncClient, use `with` and `for`, without `async`")
        return self._kv

    def _run(self, work: Callable[[Client], Coroutine[Any, Any, Any]], *, opens: bool = False) -> Any:
        if not isinstance(self._kv, SyncClient):
            return work(self._asynchronous())
        if self._opened_by not in (None, os.getpid()):
            raise RuntimeError(f"this {type(self).__name__} was used before the fork: create a new one in this process")
        if opens:
            self._opened_by = os.getpid()
        try:
            result = self._kv.run(work)
        except KeyboardInterrupt, SystemExit:
            if opens and isinstance(self, Resource):  # the interrupt may have come too late to cancel the work
                self._kv.run(self._close)
            raise
        return result.call() if isinstance(result, _InCaller) else result

    def _check_transaction(self, txn: object) -> None:
        if txn is None:
            return
        if not isinstance(txn, SyncTransaction if isinstance(self._kv, SyncClient) else Transaction):
            raise TypeError(f"txn must come from this client's transact(), but its type is {type(txn).__name__}")
        self._check_keyspace(txn)

    def _check_keyspace(self, txn: Transaction | SyncTransaction) -> None:
        """Raises Invalid, now or at the commit, unless the transaction is of this recipe's keyspace and cluster."""
        txn._require_keyspace(
            (self._kv._client if isinstance(self._kv, SyncClient) else self._asynchronous())._opened()
        )


class Resource[C: Client | SyncClient](Recipe[C], ABC):
    """A context manager. `_open` cleans up if it fails, and `_close` may be called at any time."""

    @abstractmethod
    async def _open(self, kv: Client) -> None: ...

    @abstractmethod
    async def _close(self, kv: Client) -> None: ...

    def __enter__(self) -> Self:
        self._blocking()
        self._run(self._open, opens=True)
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(RuntimeError):  # the client is closed, or this is a forked child
            self._run(self._close)

    async def __aenter__(self) -> Self:
        await self._open(self._asynchronous())
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._close(self._asynchronous())


def check_may_write(kv: Client) -> None:
    """Raises RuntimeError inside the function of one of the client's transactions."""
    kv._writer()


def work_for(kv: Client) -> None:
    """Call this in a tenant's own task. Its handlers and steps then cannot reach a later keyspace of the same name."""
    kv._work_for_keyspace()


async def wait_for_correction(kv: Client, known: int) -> None:
    """Until the last of `time_corrections` has another stamp than `known`."""
    await kv._wait_for_correction(known)


async def probe_room(kv: Client, refusal: DiskFull, key: bytes) -> None:
    """Raise what the refused write would get now, without making it."""
    await kv._probe_room(refusal, key)


def join[T](
    txn: Transaction | SyncTransaction, work: Callable[[Any], Coroutine[Any, Any, T]]
) -> Coroutine[Any, Any, T] | T:
    """Run `work` on the transaction's event loop, with the attempt: see `kvstore.client.joined`."""
    return txn._join(work)


def has_one_revision(progress: Event) -> bool:
    """Whether all watched keys are as of the same revision."""
    return progress._has_one_revision()


def has_reached(progress: Event, token: str) -> bool:
    """Whether the watch has delivered every change that precedes a token of the same range."""
    return progress._has_reached(token)


async def _after[T](read: Awaitable[object], work: Callable[[], Awaitable[T]]) -> T:
    await read
    return await work()


async def _joining[T](txn: Transaction | SyncTransaction, work: Callable[[], Awaitable[T]]) -> T:
    """A method that joins a transaction may first have to store its recipe's settings, outside that transaction."""
    with txn._writes_allowed():
        return await work()


class bridged[**P, T]:
    """Decorates `async def method(self, kv, ...)`. Callers omit `kv`, and await the result only with a Client."""

    opens = False

    def __init__(self, method: Callable[Concatenate[Any, Client, P], Coroutine[Any, Any, T]]) -> None:
        self._method = method

    @overload
    def __get__(self, recipe: Recipe[Client], owner: type) -> Callable[P, Coroutine[Any, Any, T]]: ...
    @overload
    def __get__(self, recipe: Recipe[SyncClient], owner: type) -> Callable[P, T]: ...
    def __get__(self, recipe: Recipe[Any] | None, owner: type) -> Callable[..., Any]:
        if recipe is None:
            return self._method

        @functools.wraps(self._method)
        def call(*arguments: Any, **options: Any) -> Any:
            txn = options.get("txn")

            def work(kv: Client) -> Coroutine[Any, Any, T]:
                begin = functools.partial(self._method, recipe, kv, *arguments, **options)
                return _joining(txn, begin) if isinstance(txn, Transaction | SyncTransaction) else begin()

            if isinstance(txn, Transaction) and isinstance(recipe._kv, Client):
                # A transaction with an unawaited read refuses to commit, which exposes a forgotten `await`.
                return _after(txn.get_many([]), lambda: recipe._run(work))
            return recipe._run(work, opens=self.opens)

        return call


class bridged_open[**P, T](bridged[P, T]):
    """As `bridged`, for a method that opens a Resource. Ctrl-C closes the resource again."""

    opens = True

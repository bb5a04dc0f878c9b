"""The objects that a transaction function receives, and the loops that run it.

Invariant: each attempt has its own object, which refuses all use once the function has returned.
"""

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterable, Iterator
from functools import cached_property
from operator import index
from typing import Any, NoReturn, Protocol, Self, Unpack, cast

from kvstore.client.batch import check_size
from kvstore.client.blocking.loop_thread import LoopThread
from kvstore.client.dispatch.submitter import Submitter
from kvstore.client.features.conditional import make_put
from kvstore.client.features.folders import ChildOptions, plan
from kvstore.client.joined import Joined
from kvstore.client.keys import (
    Bound,
    Key,
    Value,
    checked_key,
    keys_of,
    range_after,
    range_of,
    range_to_delete,
    to_bytes,
)
from kvstore.client.nesting import RUNNING, RunningFunction, check_may_write, join_reads, writes_allowed
from kvstore.client.quantities import LeaseRef, int64
from kvstore.client.transact import TransactCall
from kvstore.operations import Delete, Found, Item, Page, Scan
from kvstore.operations.batches import keeping_ttl
from kvstore.operations.folders import Child
from kvstore.operations.workspace import ChildCursor, Cursor, Workspace, check_read_count

ENDED = "the transaction has ended: use it, and its scans, only inside the function that was passed to transact()"
NOT_AWAITED = "a read was not awaited: with Client, use `async def` and `await txn.get(...)`, or use SyncClient"
NOT_A_LIST = "the function returned a generator or scan, which would run after the commit: return a list"
NOT_BLOCKING = "SyncClient.transact needs a plain function: remove `async`, or use Client"


class _Cursor[T](Protocol):
    def request(self) -> Scan | None: ...
    def items(self, page: Page) -> Iterator[T]: ...


class _Attempt:
    _writes_allowed = staticmethod(writes_allowed)

    def __init__(self, call: TransactCall) -> None:
        self._call = call
        self._workspace = Workspace()
        self._ended = False

    def put(
        self, key: Key, value: Value, *, ttl: float | None = None, lease: LeaseRef | None = None, keep_ttl: bool = False
    ) -> None:
        """Store the value when the transaction commits. The options are as in `Client.put`."""
        operation = make_put(checked_key(key), to_bytes(value), ttl, lease)
        check_size(operation.value, self._call.submitter.dispatcher.value_bytes_max)
        self._active().write(keeping_ttl(operation) if keep_ttl else operation)

    def incr(self, key: Key, delta: int = 1) -> None:
        """Add to a decimal 64-bit integer at the commit. A missing key counts as 0, and a TTL or lease is kept.

        Unless the transaction also reads the key, this does not conflict with other increments. If the value is not
        such an integer, or the sum could overflow, `transact` raises IncrementRefused and writes nothing.
        """
        self._active().add(checked_key(key), int64("delta", delta))

    def delete(self, key: Key) -> None:
        """Delete the key when the transaction commits."""
        self._active().write(Delete(0, checked_key(key)))

    def delete_range(
        self, start: Bound = ..., end: Bound = ..., *, prefix: Key | None = None, all: bool = False
    ) -> None:
        """Delete a range, named as in `Client.delete_range`. The commit raises TooLarge if it has over 1,000 keys."""
        self._active().delete_range(*range_to_delete(prefix, start, end, everything=all))

    @cached_property
    def _joined(self) -> Joined:
        return Joined(self._call, self._active)

    def _require_keyspace(self, submitter: Submitter) -> None:
        """For whatever keeps its keys in another client's keyspace. Raises Invalid, now or before the commit."""
        self._active()
        self._call.require_keyspace(submitter.dispatcher)

    def _end(self, running: RunningFunction) -> None:
        self._ended = True
        running.end()
        if RUNNING.get():
            join_reads(self._call.submitter.dispatcher, self._workspace.conditions())

    def _checked[T](self, result: T) -> T:
        """The function's result, if the attempt may commit."""
        if inspect.isgenerator(result) or inspect.isasyncgen(result) or isinstance(result, TransactionScan):
            raise TypeError(NOT_A_LIST)
        if RUNNING.get() and self._workspace.operations():
            check_may_write(self._call.submitter.dispatcher)
        return result

    def _active(self) -> Workspace:
        if self._ended:
            raise RuntimeError(ENDED)
        return self._workspace

    def _missing(self, keys: list[bytes]) -> list[bytes]:
        missing = list(filter(self._active().needs, dict.fromkeys(keys)))
        check_read_count(len(missing))
        return missing

    def _read(self, keys: list[bytes], missing: list[bytes], fetched: list[Found | None]) -> list[Found | None]:
        workspace = self._active()
        for key, record in zip(missing, fetched, strict=True):
            workspace.learn(key, record)
        return [workspace.read(key) for key in keys]

    def _cursor(self, bounds: tuple[bytes, bytes], after: Key | None, limit: int | None, reverse: bool) -> Cursor:
        cursor = Cursor(self._active(), *bounds, None if limit is None else index(limit), reverse=bool(reverse))
        if after is not None:
            cursor.seek(*range_after(bounds, after, reverse=reverse))
        return cursor


class Transaction(_Attempt):
    """One attempt of `Client.transact`. Reads are awaited and see earlier writes; writes are plain calls."""

    def __init__(self, call: TransactCall) -> None:
        super().__init__(call)
        self._unawaited: set[Coroutine[Any, Any, Any]] = set()

    def get(self, key: Key) -> Coroutine[Any, Any, bytes | None]:
        """Return the value, or None."""
        return self._begin([key], lambda records: _values(records)[0])

    def get_record(self, key: Key) -> Coroutine[Any, Any, Found | None]:
        """Return the value with its revisions and version, which are 0 if this transaction wrote it."""
        return self._begin([key], lambda records: records[0])

    def get_many(self, keys: Iterable[Key]) -> Coroutine[Any, Any, list[bytes | None]]:
        """Return a value or None for each key, in order. The keys are fetched concurrently."""
        return self._begin(keys, _values)

    def scan(
        self,
        *,
        prefix: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        after: Key | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> TransactionScan[Item]:
        """Iterate over a range with `async for`, or await it for a list. Only the part that is read can conflict."""
        return TransactionScan(self, self._cursor(range_of(prefix, start, end), after, limit, reverse))

    def children(self, prefix: Key = b"", **options: Unpack[ChildOptions]) -> TransactionScan[Child]:
        """Like `Client.children`, and used like `scan`. Within a folder, only changes up to its first key conflict."""
        return TransactionScan(self, ChildCursor(self._active(), *plan(prefix, **options)))

    def _begin[T](self, keys: Iterable[Key], convert: Callable[[list[Found | None]], T]) -> Coroutine[Any, Any, T]:
        checked = list(map(checked_key, keys_of(keys)))
        self._active()

        async def read() -> T:
            self._unawaited.discard(work)
            missing = self._missing(checked)
            return convert(self._read(checked, missing, await self._call.fetch(missing) if missing else []))

        work = read()
        self._unawaited.add(work)
        return work

    def _join[T](self, work: Callable[[Joined], Coroutine[Any, Any, T]]) -> Coroutine[Any, Any, T]:
        """Run a library's part of the transaction. As with a read, nothing commits if the caller forgets `await`."""

        async def run() -> T:
            self._unawaited.discard(started)
            return await work(self._joined)

        self._unawaited.add(started := run())
        return started

    async def _run[T](self, function: Callable[[Transaction], Awaitable[T] | T]) -> T:
        running = RunningFunction(self._call.submitter.dispatcher, self._workspace)
        try:
            result = function(self)
            if inspect.isawaitable(result):
                result = await result
        except TypeError, AttributeError:  # typical of a coroutine that was used as a value
            self._check_awaited()
            raise
        finally:
            self._end(running)
        self._check_awaited()
        return self._checked(cast(T, result))

    def _check_awaited(self) -> None:
        """`if txn.get(key):` is always true, so a function that forgot `await` must not commit."""
        forgotten = [work for work in self._unawaited if inspect.getcoroutinestate(work) == inspect.CORO_CREATED]
        for work in forgotten:
            work.close()
        if forgotten:
            raise TypeError(NOT_AWAITED)


class TransactionScan[T](AsyncIterator[T]):
    """The result of `Transaction.scan` and `Transaction.children`."""

    def __init__(self, txn: Transaction, cursor: _Cursor[T]) -> None:
        self._txn = txn
        self._cursor = cursor
        self._page: Iterator[T] = iter(())

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        while True:
            self._txn._active()
            if (item := next(self._page, None)) is not None:
                return item
            if (request := self._cursor.request()) is None:
                raise StopAsyncIteration
            self._page = self._cursor.items(await self._txn._call.fetch_page(request))

    def __await__(self) -> Generator[Any, None, list[T]]:
        async def collect() -> list[T]:
            return [item async for item in self]

        return collect().__await__()

    def __iter__(self) -> NoReturn:
        raise TypeError(NOT_AWAITED)

    def __bool__(self) -> NoReturn:
        raise TypeError(NOT_AWAITED)


class SyncTransaction(_Attempt):
    """A blocking `Transaction`, from `SyncClient.transact`. Use it from one thread."""

    def __init__(self, call: TransactCall, thread: LoopThread) -> None:
        super().__init__(call)
        self._thread = thread

    def get(self, key: Key) -> bytes | None:
        return self.get_many([key])[0]

    def get_record(self, key: Key) -> Found | None:
        return self._records([key])[0]

    def get_many(self, keys: Iterable[Key]) -> list[bytes | None]:
        return _values(self._records(keys))

    def scan(
        self,
        *,
        prefix: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        after: Key | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> Iterator[Item]:
        return self._items(self._cursor(range_of(prefix, start, end), after, limit, reverse))

    def children(self, prefix: Key = b"", **options: Unpack[ChildOptions]) -> Iterator[Child]:
        return self._items(ChildCursor(self._active(), *plan(prefix, **options)))

    def _items[T](self, cursor: _Cursor[T]) -> Iterator[T]:
        self._active()
        while (request := cursor.request()) is not None:
            for item in cursor.items(self._thread.call(self._call.fetch_page(request))):
                yield item
                self._active()

    def _records(self, keys: Iterable[Key]) -> list[Found | None]:
        checked = list(map(checked_key, keys_of(keys)))
        missing = self._missing(checked)
        return self._read(checked, missing, self._thread.call(self._call.fetch(missing)) if missing else [])

    def _join[T](self, work: Callable[[Joined], Coroutine[Any, Any, T]]) -> T:
        return self._thread.call(work(self._joined))

    def _run[T](self, function: Callable[[SyncTransaction], T]) -> T:
        running = RunningFunction(self._call.submitter.dispatcher, self._workspace)
        try:
            result = function(self)
        finally:
            self._end(running)
        if inspect.iscoroutine(result):
            result.close()
            raise TypeError(NOT_BLOCKING)
        return self._checked(result)


async def run[T](call: TransactCall, function: Callable[[Transaction], Awaitable[T] | T]) -> T:
    while True:
        txn = Transaction(call)
        try:
            result = await txn._run(function)
        except Exception as error:
            if await call.finish(txn._workspace, error):
                raise
        else:
            if await call.finish(txn._workspace):
                return result


def run_blocking[T](call: TransactCall, thread: LoopThread, function: Callable[[SyncTransaction], T]) -> T:
    while True:
        txn = SyncTransaction(call, thread)
        try:
            result = txn._run(function)
        except Exception as error:
            if thread.call(call.finish(txn._workspace, error)):
                raise
        else:
            if thread.call(call.finish(txn._workspace)):
                return result


def _values(records: list[Found | None]) -> list[bytes | None]:
    return [None if record is None else record.value for record in records]

"""The asynchronous client.

    async with Client(["127.0.0.1:7001", "127.0.0.1:7002"]) as kv:
        await kv.put("a", "1")
        assert await kv.get("a") == b"1"

Concurrent calls are batched automatically. An error's `outcome` states
whether the operation certainly had no effect ("failed") or may have had one ("unknown").

Invariant: a call returns or raises within its timeout, whatever the cluster does (delete_range, scan and the *_many
           calls: each of their steps).
Invariant: oversized and malformed operations are rejected here, so that they cannot fail a frame that others
           share.
"""

from __future__ import annotations

import asyncio
import random
import sys
from collections import deque
from collections.abc import AsyncIterator, Coroutine, Iterable, Iterator, Sequence
from operator import index
from types import TracebackType
from typing import Any, Literal, Self, overload

from kvstore.base.errors import Conflict, Invalid, KVError, Unavailable
from kvstore.base.ids import DEFAULT_KEYSPACE_NAME
from kvstore.base.limits import DELETE_RANGE_KEYS_MAX, KEY_BYTES_MAX, MIB, SCAN_BYTES_MAX, SCAN_KEYS_MAX
from kvstore.base.operations import (
    BatchDone,
    Delete,
    DeleteRange,
    Found,
    Get,
    Item,
    Mismatch,
    Mutation,
    Page,
    Put,
    RangeDeleted,
    ReadOperation,
    Scan,
    check_key,
)
from kvstore.base.shards import Route
from kvstore.base.stream import LINEARIZABLE
from kvstore.client.answers import StaleRead, conflict_text, half_done, outcome_of, unexpected, value_of
from kvstore.client.batch import (
    BatchBuilder,
    BatchConflict,
    BatchOperation,
    check_cas,
    check_size,
    make_batch,
    make_cas,
)
from kvstore.client.connection import Connector, WebSocketConnector, parse_endpoints, split_endpoints
from kvstore.client.credentials import Credentials, File
from kvstore.client.dispatcher import Dispatcher, StaleAnswer
from kvstore.client.keys import Key, Pairs, Value, keys_of, pairs_of, range_of, range_to_delete, to_bytes
from kvstore.client.pending import MUTATION, DeleteSpan, KeySet, Pending, ScanSpan, Shape
from kvstore.client.runtime import NOT_OPEN, Runtime

TIMEOUT_SECONDS = 5.0
WAITING_MAX = 100_000  # pending operations per client; further calls raise Overloaded
MANY_WINDOW = 8_192  # operations in flight per get_many or put_many
MANY_BYTES = 32 * MIB
STALENESS_SECONDS = 10.0  # default for stale reads
STALENESS_MS_MAX = 1 << 62  # fits in a frame, and is effectively unlimited

ReadMode = Literal["linearizable", "stale"]


class Client:
    """A session with one keyspace of one cluster. Any number of tasks may share it, in the process and on the event
    loop that opened it; elsewhere calls raise RuntimeError."""

    def __init__(
        self,
        endpoints: Sequence[str] | str,
        *,
        keyspace: str = DEFAULT_KEYSPACE_NAME,
        timeout: float = TIMEOUT_SECONDS,
        read_mode: ReadMode = "linearizable",
        max_staleness: float = STALENESS_SECONDS,
        waiting_max: int = WAITING_MAX,
        token: str | None = None,
        token_file: File | None = None,
        ca_file: File | None = None,
        cert_file: File | None = None,
        key_file: File | None = None,
        connector: Connector | None = None,
        rng: random.Random | None = None,
    ) -> None:
        """Configure a client; open it with `async with`.

        `endpoints` names one or more nodes as HOST:PORT or http[s]://HOST:PORT, in a list or separated by commas. The
        other nodes are discovered. `timeout` limits each call, including retries. `max_staleness` applies if
        `read_mode` is "stale". Both are in seconds. `waiting_max` limits pending operations. `connector` and `rng` are
        for simulations.

        `token` defaults to KVSTORE_TOKEN; "" sends none. `token_file` is read again for each connection. `ca_file`
        verifies the nodes, and defaults to KVSTORE_CA_FILE, then to the system's CAs. `cert_file` and `key_file` hold a
        client certificate. A CA file, a certificate or an https:// endpoint turns TLS on for all connections.

        Raises ValueError for a bad argument, or its subclasses InvalidEndpoint and InvalidCredentials.
        """
        if not (timeout > 0 and max_staleness >= 0 and waiting_max >= 1):
            raise ValueError("timeout and waiting_max must be positive, and max_staleness must not be negative")
        if read_mode not in ("linearizable", "stale"):
            raise ValueError(f"read_mode must be linearizable or stale, not {read_mode!r}")
        if connector is not None and any((token, token_file, ca_file, cert_file)):
            raise ValueError("a custom connector makes its own connections, and cannot be combined with credentials")
        endpoints = split_endpoints(endpoints)
        self._endpoints = parse_endpoints(endpoints)
        self._credentials = Credentials(
            endpoints, token=token, token_file=token_file, ca_file=ca_file, cert_file=cert_file, key_file=key_file
        )
        if connector is not None and any(endpoint.lower().startswith("https:") for endpoint in endpoints):
            raise ValueError("a custom connector decides whether to use TLS: write the endpoints as HOST:PORT")
        self._keyspace = keyspace
        self._timeout = timeout
        self._read_mode_ms = LINEARIZABLE if read_mode == "linearizable" else _staleness_ms(max_staleness)
        self._waiting_max = waiting_max
        self._connector = connector
        self._rng = rng
        self._runtime: Runtime | None = None

    # -- lifecycle
    async def open(self) -> Self:
        """Start connecting in the background, as `async with` does. The first call waits for the connection."""
        if self._runtime is not None:
            raise RuntimeError("the client was already opened")
        self._loop = asyncio.get_running_loop()
        self._runtime = Runtime(
            self._endpoints,
            keyspace=self._keyspace,
            connector=WebSocketConnector(self._credentials) if self._connector is None else self._connector,
            rng=self._rng,
            waiting_max=self._waiting_max,
        )
        return self

    async def close(self) -> None:
        """Close the connections. Pending calls raise, with an unknown outcome if they may have taken effect."""
        if self._runtime is not None:
            await self._runtime.close()

    def __del__(self) -> None:
        runtime = getattr(self, "_runtime", None)  # missing if __init__ raised
        if runtime is not None and not sys.is_finalizing():
            runtime.close_soon()

    def __getstate__(self) -> dict[str, Any]:
        """A pickle or deep copy holds the settings, never the session: the result is a client that is not open."""
        if self._connector is not None:
            raise TypeError("a client with a custom connector cannot be pickled or copied")
        return {**self.__dict__, "_runtime": None, "_loop": None, "_rng": None}

    def __copy__(self) -> Self:
        """A shallow copy of an open client is that client."""
        if self._runtime is not None:
            return self
        other = object.__new__(type(self))
        other.__dict__.update(self.__dict__)
        return other

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    # -- one key
    async def put(self, key: Key, value: Value, *, timeout: float | None = None) -> int:
        """Store the value and return the revision of the write."""
        if type(key) is not bytes:
            key = to_bytes(key)
        if type(value) is not bytes:
            value = to_bytes(value)
        if not 0 < len(key) <= KEY_BYTES_MAX:
            check_key(key)
        dispatcher = self._running()
        if len(value) > dispatcher.value_bytes_max:
            check_size(value, dispatcher.value_bytes_max)
        result = await self._change(dispatcher, Put(0, key, value), key, timeout)
        if type(result) is int:
            return result
        raise unexpected(result)

    async def get(self, key: Key, *, max_staleness: float | None = None, timeout: float | None = None) -> bytes | None:
        """Return the value, or None. `max_staleness` allows any replica's data up to that many seconds old."""
        if type(key) is not bytes:
            key = to_bytes(key)
        if max_staleness is None and self._read_mode_ms == LINEARIZABLE:
            if not 0 < len(key) <= KEY_BYTES_MAX:
                check_key(key)
            result = await self._get(self._running(), key, timeout)
        else:
            result = (await self._read_stale(key, max_staleness, timeout)).record
        if result is None:
            return None
        if type(result) is Found:
            return result.value
        raise unexpected(result)

    async def get_record(
        self, key: Key, *, max_staleness: float | None = None, timeout: float | None = None
    ) -> Found | None:
        """Return the value with its revisions and version, or None."""
        key = to_bytes(key)
        if max_staleness is not None or self._read_mode_ms != LINEARIZABLE:
            return (await self._read_stale(key, max_staleness, timeout)).record
        check_key(key)
        result = await self._get(self._running(), key, timeout)
        if result is None or type(result) is Found:
            return result
        raise unexpected(result)

    async def get_stale(
        self, key: Key, *, max_staleness: float = STALENESS_SECONDS, timeout: float | None = None
    ) -> StaleRead:
        """Read from any replica, and return the record with the replica's applied index and the data's age."""
        return await self._read_stale(to_bytes(key), max_staleness, timeout)

    async def delete(self, key: Key, *, timeout: float | None = None) -> bool:
        """Delete the key and return whether it existed."""
        key = to_bytes(key)
        check_key(key)
        result = await self._change(self._running(), Delete(0, key), key, timeout)
        if type(result) is int:
            return result > 0
        raise unexpected(result)

    async def cas(
        self,
        key: Key,
        value: Value | None,
        *,
        revision: int | None = None,
        expected: Value | None = None,
        absent: bool = False,
        timeout: float | None = None,
    ) -> int:
        """Compare and set: store the value (None deletes the key) and return the revision of the write.

        Give exactly one condition: the key's mod `revision`, its `expected` value, or `absent=True`. If it fails,
        raises Conflict with the current Found (or None) as `detail`.
        """
        operation = make_cas(key, value, revision=revision, expected=expected, absent=absent)
        check_key(operation.key)
        dispatcher = self._running()
        check_cas(operation, dispatcher.value_bytes_max)
        result = await self._change(dispatcher, operation, operation.key, timeout)
        if type(result) is int:
            return result
        if type(result) is Mismatch:
            raise Conflict(conflict_text(result), detail=result.current)
        raise unexpected(result)

    # -- several keys
    @overload
    def batch(self) -> BatchBuilder: ...
    @overload
    def batch(
        self, operations: Iterable[BatchOperation], *, timeout: float | None = None
    ) -> Coroutine[Any, Any, BatchDone]: ...
    def batch(
        self, operations: Iterable[BatchOperation] | None = None, *, timeout: float | None = None
    ) -> BatchBuilder | Coroutine[Any, Any, BatchDone]:
        """Apply operations atomically within one shard. Without arguments, return a builder to `commit()`.

        Raises BatchConflict if a condition fails, or Invalid if the keys span shards.
        """
        if operations is None:
            return BatchBuilder(self.batch)
        return self._commit(operations, timeout)

    async def _commit(self, operations: Iterable[BatchOperation], timeout: float | None) -> BatchDone:
        dispatcher = self._running()
        batch = make_batch(
            operations,
            operations_max=dispatcher.batch_operations_max,
            value_bytes_max=dispatcher.value_bytes_max,
        )
        keys = [operation.key for operation in batch.operations]
        result = await self._submit(batch, keys[0], MUTATION, KeySet(keys), timeout)
        if type(result) is BatchDone:
            return result
        if type(result) is Mismatch:
            raise BatchConflict(conflict_text(result), index=result.index, detail=result.current)
        raise unexpected(result)

    async def get_many(
        self, keys: Iterable[Key], *, max_staleness: float | None = None, timeout: float | None = None
    ) -> list[bytes | KVError | None]:
        """Return a value, None or an error for each key, in order. The reads are not one snapshot."""
        mode = self._mode(max_staleness)

        def submit() -> Iterator[tuple[asyncio.Future[Any], int]]:
            for data in keys_of(keys):
                yield self._submit_checked(Get(0, data), data, mode, timeout), 64

        results = await self._many(submit())
        return [value_of(result) for result in results]

    async def put_many(self, items: Pairs, *, timeout: float | None = None) -> list[int | KVError]:
        """Store items independently, and return a revision or an error for each, in order.

        `timeout` applies to each put. The iterable is consumed lazily.
        """

        def submit() -> Iterator[tuple[asyncio.Future[Any], int]]:
            for data, stored in pairs_of(items):
                yield self._submit_checked(Put(0, data, stored), data, MUTATION, timeout), len(stored)

        results = await self._many(submit())
        return [result if isinstance(result, (int, KVError)) else unexpected(result) for result in results]

    # -- ranges
    async def scan(
        self,
        *,
        prefix: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        reverse: bool = False,
        page_keys: int = SCAN_KEYS_MAX,
        page_bytes: int = SCAN_BYTES_MAX,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> AsyncIterator[Item]:
        """Iterate in key order over [start, end) or a prefix, across shards.

        Each page is consistent, but the scan is not a snapshot. `timeout` applies to each page.
        """
        first, last = range_of(prefix, start, end)
        left = limit
        while left is None or left > 0:
            page = await self.scan_page(
                start=first,
                end=last,
                limit=page_keys if left is None else min(page_keys, left),
                bytes_max=page_bytes,
                reverse=reverse,
                max_staleness=max_staleness,
                timeout=timeout,
            )
            for item in page.items:
                yield item
            if page.cursor is None:
                return
            if left is not None:
                left -= len(page.items)
            if reverse:
                last = page.cursor
            else:
                first = page.cursor

    async def scan_page(
        self,
        *,
        prefix: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        limit: int = SCAN_KEYS_MAX,
        bytes_max: int = SCAN_BYTES_MAX,
        reverse: bool = False,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> Page:
        """One page, from one shard; it may be empty. `cursor` is the next `start` (in reverse: the next `end`), or
        None when the whole range has been read."""
        first, last = range_of(prefix, start, end)
        if not 0 < limit <= SCAN_KEYS_MAX or not 0 < bytes_max <= SCAN_BYTES_MAX:
            raise Invalid(f"a page must have 1 to {SCAN_KEYS_MAX} keys and 1 to {SCAN_BYTES_MAX} bytes")
        span = ScanSpan(first, last, reverse=reverse)
        operation = Scan(0, first, last, index(limit), index(bytes_max), bool(reverse))
        result = await self._submit(operation, first, self._mode(max_staleness), span, timeout)
        page = result.result if type(result) is StaleAnswer else result
        if type(page) is not Page:
            raise unexpected(page)
        rest = span.rest(page.cursor)
        cursor = None if rest is None else rest[1] if reverse else rest[0]
        if cursor is not None and cursor == (last if reverse else first):
            raise Unavailable("the scan cursor did not advance")
        return Page(page.items, cursor, page.revision)

    async def delete_range(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        prefix: Key | None = None,
        all: bool = False,
        timeout: float | None = None,
    ) -> int:
        """Delete the keys in [start, end) or with the prefix, and return their count.

        Runs in atomic steps of up to 1,000 keys; `timeout` applies to each step. If it fails after deleting keys, the
        error's outcome is unknown and its `detail` is the confirmed count. `all=True` deletes every key of the
        keyspace; so does an empty prefix, with a warning.
        """
        rest: tuple[bytes, bytes] | None = range_to_delete(prefix, start, end, everything=all)
        deleted = 0
        while rest is not None:
            span = DeleteSpan(*rest)
            operation = DeleteRange(0, *rest, DELETE_RANGE_KEYS_MAX)
            try:
                result = await self._submit(operation, rest[0], MUTATION, span, timeout)
                if type(result) is not RangeDeleted:
                    raise unexpected(result)
            except KVError as error:
                if deleted == 0:
                    raise
                raise half_done(error, deleted) from error
            if span.only_asks and result.deleted == 0:
                continue  # repeat the range as a new mutation (see DeleteSpan)
            deleted += result.deleted
            before, rest = rest, span.rest(result.cursor)
            if rest is not None and rest[0] <= before[0]:
                raise half_done(Unavailable("the delete-range cursor did not advance"), deleted)
        return deleted

    async def routes(self, *, timeout: float | None = None) -> list[Route]:
        """Fetch the keyspace's shards and their leaders from a node, in key order."""
        return await self._running().fresh_routes(self._timeout if timeout is None else _time_left(timeout))

    # -- submitting
    @property
    def _dispatcher(self) -> Dispatcher | None:
        return None if self._runtime is None else self._runtime.dispatcher

    def _running(self) -> Dispatcher:
        if self._runtime is None:
            raise RuntimeError(NOT_OPEN)
        return self._runtime.checked()

    def _change(
        self, dispatcher: Dispatcher, operation: Mutation, key: bytes, timeout: float | None
    ) -> asyncio.Future[Any]:
        """The fast path of a mutation on one key, checked already."""
        loop = self._loop
        deadline = loop.time() + (self._timeout if timeout is None else _time_left(timeout))
        dispatcher.admit()
        future: asyncio.Future[Any] = loop.create_future()
        batcher = dispatcher.batcher
        batcher.mutations.append(Pending(future, operation, key, deadline, MUTATION))
        if not batcher.scheduled:
            batcher.schedule()
        return future

    def _get(self, dispatcher: Dispatcher, key: bytes, timeout: float | None) -> asyncio.Future[Any]:
        """The fast path of a linearizable read of one key, checked already."""
        loop = self._loop
        deadline = loop.time() + (self._timeout if timeout is None else _time_left(timeout))
        dispatcher.admit()
        future: asyncio.Future[Any] = loop.create_future()
        batcher = dispatcher.batcher
        batcher.gets.append(Pending(future, Get(0, key), key, deadline, LINEARIZABLE))
        if not batcher.scheduled:
            batcher.schedule()
        return future

    def _submit(
        self,
        operation: Mutation | ReadOperation,
        key: bytes,
        mode: int,
        shape: Shape | None,
        timeout: float | None,
    ) -> asyncio.Future[Any]:
        """The general path, for any operation."""
        dispatcher = self._running()
        deadline = self._loop.time() + (self._timeout if timeout is None else _time_left(timeout))
        dispatcher.admit()
        future: asyncio.Future[Any] = self._loop.create_future()
        dispatcher.batcher.others.append(Pending(future, operation, key, deadline, mode, shape))
        if not dispatcher.batcher.scheduled:
            dispatcher.batcher.schedule()
        return future

    def _submit_checked(
        self, operation: Put | Get, key: bytes, mode: int, timeout: float | None
    ) -> asyncio.Future[Any]:
        """For the *_many calls: a validation error becomes this operation's result."""
        dispatcher = self._running()
        try:
            check_key(key)
            if type(operation) is Put:
                check_size(operation.value, dispatcher.value_bytes_max)
                return self._change(dispatcher, operation, key, timeout)
            if mode == LINEARIZABLE:
                return self._get(dispatcher, key, timeout)
            return self._submit(operation, key, mode, None, timeout)
        except KVError as error:
            future: asyncio.Future[Any] = self._loop.create_future()
            future.set_exception(error)
            return future

    async def _many(self, submitting: Iterator[tuple[asyncio.Future[Any], int]]) -> list[Any]:
        """Collect results and errors in order, with a bounded window of operations in flight."""
        in_flight: deque[tuple[asyncio.Future[Any], int]] = deque()
        results: list[Any] = []
        size = 0
        window = max(1, min(MANY_WINDOW, self._waiting_max // 2))
        try:
            for future, size_one in submitting:
                in_flight.append((future, size_one))
                size += size_one
                while len(in_flight) >= window or size > MANY_BYTES:
                    size -= in_flight[0][1]
                    results.append(await outcome_of(in_flight[0][0]))
                    in_flight.popleft()
            while in_flight:
                results.append(await outcome_of(in_flight[0][0]))
                in_flight.popleft()
        finally:
            for future, _ in in_flight:
                future.cancel()
        return results

    async def _read_stale(self, key: bytes, max_staleness: float | None, timeout: float | None) -> StaleRead:
        check_key(key)
        answer = await self._submit(Get(0, key), key, self._mode(max_staleness), None, timeout)
        if type(answer) is not StaleAnswer or not (answer.result is None or type(answer.result) is Found):
            raise unexpected(answer)
        return StaleRead(record=answer.result, applied_index=answer.applied, age_seconds=answer.age_ms / 1000)

    def _mode(self, max_staleness: float | None) -> int:
        if max_staleness is None:
            return self._read_mode_ms
        if not max_staleness >= 0:
            raise Invalid("max_staleness must not be negative")
        return _staleness_ms(max_staleness)


def _time_left(timeout: float) -> float:
    """Raise Unavailable if the timeout has expired: nothing may be sent after the caller's deadline."""
    if timeout > 0:
        return timeout
    raise Unavailable(f"not sent: the timeout has already expired (timeout={timeout})", definite=True)


def _staleness_ms(seconds: float) -> int:
    return int(min(seconds * 1000, STALENESS_MS_MAX))

"""The blocking client: runs a `Client` on a background event loop.

Calls from several threads are batched together. A lone caller's single-key calls bypass the loop (direct.py).

Invariant: the loop's thread ends on `close()` or when the client is garbage collected, and never delays exit.
Invariant: each process has its own thread, session and connections; a forked child creates them on its first call.
Invariant: an interrupted call (Ctrl-C) is cancelled; a mutation may have taken effect nevertheless.
"""

import copy
import sys
import weakref
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from datetime import datetime
from random import Random
from types import TracebackType
from typing import Any, Literal, Protocol, Self, Unpack, cast, overload

from kvstore.base.errors import KVError
from kvstore.base.ids import DEFAULT_KEYSPACE_NAME
from kvstore.base.limits import SCAN_BYTES_MAX, SCAN_KEYS_MAX
from kvstore.base.shards import Route
from kvstore.base.time_corrections import Corrections
from kvstore.client.answers import StaleRead, all_succeeded, unsent_after
from kvstore.client.batch import BatchOperation, BatchOperations
from kvstore.client.blocking.channels import Channels
from kvstore.client.blocking.direct import DirectSubmitter, complete
from kvstore.client.blocking.loop_thread import SHUTTING_DOWN, LoopThread
from kvstore.client.client import LEASE_SECONDS, STALENESS_SECONDS, TIMEOUT_SECONDS, WAITING_MAX, Client, ReadMode
from kvstore.client.connection import Connector
from kvstore.client.credentials import File
from kvstore.client.dispatch.submitter import MANY_BYTES, MANY_WINDOW, Submitter
from kvstore.client.features.folders import plan
from kvstore.client.features.history import HistoryReader
from kvstore.client.features.ranges import PageOptions
from kvstore.client.features.walks import KeyWalk
from kvstore.client.fence import Fence
from kvstore.client.forks import process_key
from kvstore.client.keys import Bound, Key, Pairs, Value, keys_of, pairs_of, range_of
from kvstore.client.keyspaces import check_name
from kvstore.client.lease import SyncLease
from kvstore.client.lease_calls import LeaseInfo
from kvstore.client.past import HistoryOptions, PastItem, PastScan, RangeHistoryReader
from kvstore.client.quantities import LeaseRef
from kvstore.client.snapshot import ScanOptions, SyncHistoryPin, SyncSnapshot
from kvstore.client.transact import TransactCall
from kvstore.client.transaction import SyncTransaction, run_blocking
from kvstore.client.watch import SyncWatch
from kvstore.operations import (
    BatchDone,
    Change,
    Condition,
    Found,
    Item,
    Page,
    TimedPage,
    TxnDone,
    TxnOperation,
)
from kvstore.operations.folders import Child, Listing
from kvstore.operations.past import TimedChange


class SyncBatchBuilder(BatchOperations):
    """`kv.batch().put("a", "1").put("b", "2").commit()`"""

    def __init__(self, client: SyncClient, fence: Fence | None = None) -> None:
        super().__init__()
        self._client = client
        self._fence = fence

    def commit(self, *, fence: Fence | None = None, timeout: float | None = None) -> BatchDone:
        """As BatchBuilder.commit."""
        return self._client.batch(self.operations, fence=self._fence if fence is None else fence, timeout=timeout)


class _Runner(Protocol):
    def __call__[T](self, call: Coroutine[Any, Any, T], /) -> T: ...


class _InKeyspace:
    """What a SyncClient uses for one keyspace in one process."""

    def __init__(self, client: Client, template: Client, thread: LoopThread, channels: Channels) -> None:
        self.client = client
        self.thread = thread
        self.submitter = DirectSubmitter(client._opened(), thread, channels)
        self.direct = copy.copy(template)  # its single-key coroutines block instead of suspending
        self.direct._submitter = cast(Submitter, self.submitter)

    def sibling(self, template: Client) -> _InKeyspace:
        """That of the template's keyspace, with the same thread and sockets."""
        state = self.client._states().state(template.keyspace)
        if state.blocking is None:
            state.blocking = _InKeyspace(self.client._client_of(state), template, self.thread, self.submitter.channels)
        return cast(_InKeyspace, state.blocking)

    def close(self) -> None:
        """The thread and the sockets belong to the parent."""


class _Opened(_InKeyspace):
    """What a SyncClient owns in one process."""

    def __init__(self, owner: SyncClient) -> None:
        template = owner._template
        client = copy.copy(template)
        thread = LoopThread(client, "kvstore-client")
        super().__init__(client, template, thread, Channels(client._opened().runtime, template._credentials))
        self._process = process_key()
        self._finalizer = weakref.finalize(owner, self.stop)
        self._finalizer.atexit = False  # atexit handlers may still use the client

    def stop(self) -> None:
        """Never waits, so a finalizer can call it."""
        self.thread.stop()
        if not sys.is_finalizing() and self._process == process_key():
            self.submitter.channels.close()

    def close(self) -> None:
        self._finalizer.detach()  # it would keep the owner alive forever if the connector refers to that
        self.stop()
        self.thread.close()


class SyncClient:
    """A blocking, thread-safe client. See `Client` for the methods and their arguments."""

    _parent: SyncClient | None = None  # owns the thread and the connections, if this client came from `in_keyspace`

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
    ) -> None:
        """Open the client immediately. Use it in a `with` block, or call `close()`."""
        self._template = Client(  # never opened; each process opens a copy
            endpoints,
            keyspace=keyspace,
            timeout=timeout,
            read_mode=read_mode,
            max_staleness=max_staleness,
            waiting_max=waiting_max,
            token=token,
            token_file=token_file,
            ca_file=ca_file,
            cert_file=cert_file,
            key_file=key_file,
            connector=connector,
        )
        self._custom_connector = connector is not None
        self._stale_reads = read_mode == "stale"
        self._closed = False
        self._opened: dict[tuple[int, int], _InKeyspace] = {}  # by process
        self._open()

    @classmethod
    def like(cls, client: Client) -> Self | None:
        """A client with the same settings, which connects on its first call. None if it has a custom connector."""
        if client._connector is not None:
            return None
        self = object.__new__(cls)
        self._template = copy.deepcopy(client)
        self._stale_reads = client.read_mode == "stale"
        self._custom_connector = self._closed = False
        self._opened = {}
        return self

    # -- lifecycle
    def close(self) -> None:
        """End the calls in flight and close the connections of this process. Other processes are not affected.

        On a client from `in_keyspace`, it does nothing.
        """
        if self._parent is not None:
            return
        self._closed = True
        if not sys.is_finalizing() and (opened := self._opened.get(process_key())) is not None:
            opened.close()

    def __getstate__(self) -> dict[str, Any]:
        """A pickle or deep copy holds the settings, and opens its own session on its first call."""
        return {**self.__dict__, "_opened": {}, "_parent": None, "_closed": (self._parent or self)._closed}

    def __copy__(self) -> Self:
        return self

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    @property
    def keyspace(self) -> str:
        return self._template.keyspace

    @property
    def read_mode(self) -> ReadMode:
        return self._template.read_mode

    @property
    def is_replaced(self) -> bool:
        return self._client.is_replaced

    # -- other keyspaces
    def in_keyspace(self, name: str) -> Self:
        """It also shares this client's thread."""
        check_name(name)
        parent = self._parent or self
        if parent._closed:
            raise RuntimeError("the client is closed")
        other = object.__new__(type(self))
        other.__dict__.update(self.__dict__, _parent=parent, _template=copy.copy(self._template), _opened={})
        other._template._keyspace = name
        if process_key() in parent._opened:
            other._open()
        return other

    def create_keyspace(self, name: str, *, timeout: float | None = None) -> Self:
        self._wait(self._client.create_keyspace(name, timeout=timeout))
        return self.in_keyspace(name)

    # -- time and randomness
    def time(self) -> float:
        return self._client.time()

    @property
    def knows_time(self) -> bool:
        return self._client.knows_time

    def real_time(self) -> float:
        return self._client.real_time()

    @property
    def time_corrections(self) -> Corrections:
        return self._client.time_corrections

    @property
    def random(self) -> Random:
        return self._client.random

    # -- one key
    def put(
        self,
        key: Key,
        value: Value,
        *,
        ttl: float | None = None,
        lease: LeaseRef | None = None,
        keep_ttl: bool = False,
        fence: Fence | None = None,
        timeout: float | None = None,
    ) -> int:
        client, wait = self._path(lease is None and fence is None and not keep_ttl)
        return wait(client.put(key, value, ttl=ttl, lease=lease, keep_ttl=keep_ttl, fence=fence, timeout=timeout))

    def get(
        self, key: Key, *, revision: int | None = None, max_staleness: float | None = None, timeout: float | None = None
    ) -> bytes | None:
        client, wait = self._path(revision is None and max_staleness is None and not self._stale_reads)
        return wait(client.get(key, revision=revision, max_staleness=max_staleness, timeout=timeout))

    def get_record(
        self, key: Key, *, revision: int | None = None, max_staleness: float | None = None, timeout: float | None = None
    ) -> Found | None:
        client, wait = self._path(revision is None and max_staleness is None and not self._stale_reads)
        return wait(client.get_record(key, revision=revision, max_staleness=max_staleness, timeout=timeout))

    def get_stale(
        self, key: Key, *, max_staleness: float = STALENESS_SECONDS, timeout: float | None = None
    ) -> StaleRead:
        return self._wait(self._client.get_stale(key, max_staleness=max_staleness, timeout=timeout))

    def delete(self, key: Key, *, fence: Fence | None = None, timeout: float | None = None) -> bool:
        client, wait = self._path(fence is None)
        return wait(client.delete(key, fence=fence, timeout=timeout))

    def cas(
        self,
        key: Key,
        value: Value | None,
        *,
        revision: int | None = None,
        expected: Value | None = None,
        absent: bool = False,
        ttl: float | None = None,
        lease: LeaseRef | None = None,
        keep_ttl: bool = False,
        fence: Fence | None = None,
        timeout: float | None = None,
    ) -> int:
        client, wait = self._path(lease is None and fence is None and not keep_ttl)
        return wait(
            client.cas(
                key,
                value,
                revision=revision,
                expected=expected,
                absent=absent,
                ttl=ttl,
                lease=lease,
                keep_ttl=keep_ttl,
                fence=fence,
                timeout=timeout,
            )
        )

    def incr(self, key: Key, delta: int = 1, ttl: float | None = None, *, timeout: float | None = None) -> int:
        client, wait = self._path()
        return wait(client.incr(key, delta, ttl, timeout=timeout))

    def ttl(self, key: Key, *, timeout: float | None = None) -> float | None:
        return self._wait(self._client.ttl(key, timeout=timeout))

    def set_ttl(self, key: Key, seconds: float | None, *, timeout: float | None = None) -> bool:
        client, wait = self._path()
        return wait(client.set_ttl(key, seconds, timeout=timeout))

    def history(self, key: Key, limit: int | None = None, *, timeout: float | None = None) -> Iterator[Change]:
        reader = HistoryReader(key, limit, timeout)
        while reader.more:
            yield from self._wait(reader.read(self._client._opened()))

    def range_history(self, **options: Unpack[HistoryOptions]) -> Iterator[TimedChange]:
        reader = RangeHistoryReader(**options)
        while reader.more:
            yield from self._wait(reader.read(self._client._opened()))

    def scan_at(self, time: datetime, *, consistent: bool = True, **options: Unpack[ScanOptions]) -> Iterator[PastItem]:
        pages = PastScan(time, consistent=consistent, **options)
        while pages.more:
            yield from self._wait(pages.read(self._client._opened()))

    # -- several keys
    @overload
    def batch(self, *, fence: Fence | None = None) -> SyncBatchBuilder: ...
    @overload
    def batch(
        self, operations: Iterable[BatchOperation], *, fence: Fence | None = None, timeout: float | None = None
    ) -> BatchDone: ...
    def batch(
        self,
        operations: Iterable[BatchOperation] | None = None,
        *,
        fence: Fence | None = None,
        timeout: float | None = None,
    ) -> SyncBatchBuilder | BatchDone:
        if operations is None:
            return SyncBatchBuilder(self, fence)
        return self._wait(self._client.batch(list(operations), fence=fence, timeout=timeout))

    @overload
    def get_many(
        self,
        keys: Iterable[Key],
        *,
        max_staleness: float | None = None,
        return_exceptions: Literal[False] = False,
        timeout: float | None = None,
    ) -> list[bytes | None]: ...
    @overload
    def get_many(
        self,
        keys: Iterable[Key],
        *,
        max_staleness: float | None = None,
        return_exceptions: bool,
        timeout: float | None = None,
    ) -> list[bytes | KVError | None]: ...
    def get_many(
        self,
        keys: Iterable[Key],
        *,
        max_staleness: float | None = None,
        return_exceptions: bool = False,
        timeout: float | None = None,
    ) -> list[Any]:
        return self._wait(
            self._client.get_many(
                list(keys_of(keys)), max_staleness=max_staleness, return_exceptions=return_exceptions, timeout=timeout
            )
        )

    @overload
    def put_many(
        self,
        items: Pairs,
        *,
        ttl: float | None = None,
        return_exceptions: Literal[False] = False,
        timeout: float | None = None,
    ) -> list[int]: ...
    @overload
    def put_many(
        self, items: Pairs, *, ttl: float | None = None, return_exceptions: bool, timeout: float | None = None
    ) -> list[int | KVError]: ...
    def put_many(
        self, items: Pairs, *, ttl: float | None = None, return_exceptions: bool = False, timeout: float | None = None
    ) -> list[Any]:
        """The iterable is read by the calling thread, so that it may use this client itself (to copy a scan)."""
        results: list[int | KVError] = []
        part: list[tuple[Key, Value]] = []
        size = 0
        pairs = pairs_of(items)
        for key, value in pairs:
            part.append((key, value))
            size += len(value)
            if len(part) == MANY_WINDOW or size > MANY_BYTES:
                results += self._wait(self._client.put_many(part, ttl=ttl, return_exceptions=True, timeout=timeout))
                part, size = [], 0
                if (unsent := unsent_after(results[-1])) is not None:  # or an outage would take a timeout for each part
                    results += [unsent for _ in pairs]
        results += self._wait(self._client.put_many(part, ttl=ttl, return_exceptions=True, timeout=timeout))
        return results if return_exceptions else all_succeeded(results, writes=True)

    # -- transactions
    def transact[T](
        self,
        fn: Callable[[SyncTransaction], T],
        *,
        fence: Fence | None = None,
        wait_applied: bool = True,
        timeout: float | None = None,
    ) -> T:
        """`fn` is a plain function, and runs in the calling thread."""
        call = TransactCall(self._client._opened(), fence, timeout, wait_applied=wait_applied)
        return run_blocking(call, self._open().thread, fn)

    def txn(
        self,
        conditions: Iterable[Condition] = (),
        then: Iterable[TxnOperation] = (),
        otherwise: Iterable[TxnOperation] = (),
        *,
        results: bool = True,
        timeout: float | None = None,
    ) -> TxnDone:
        return self._wait(
            self._client.txn(list(conditions), list(then), list(otherwise), results=results, timeout=timeout)
        )

    # -- leases
    def lease(self, ttl: float = LEASE_SECONDS, *, timeout: float | None = None) -> SyncLease:
        return SyncLease(self, self._client.lease(ttl, timeout=timeout), self._open().thread)

    def grant_lease(self, ttl: float, *, timeout: float | None = None) -> int:
        return self._wait(self._client.grant_lease(ttl, timeout=timeout))

    def renew_lease(self, lease: LeaseRef, *, timeout: float | None = None) -> float:
        return self._wait(self._client.renew_lease(lease, timeout=timeout))

    def lease_info(self, lease: LeaseRef, keys: bool = False, *, timeout: float | None = None) -> LeaseInfo:
        return self._wait(self._client.lease_info(lease, keys, timeout=timeout))

    def revoke_lease(self, lease: LeaseRef, *, timeout: float | None = None) -> bool:
        return self._wait(self._client.revoke_lease(lease, timeout=timeout))

    def leases(self, *, timeout: float | None = None) -> list[LeaseInfo]:
        return self._wait(self._client.leases(timeout=timeout))

    # -- ranges
    def scan(
        self,
        *,
        prefix: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        after: Key | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        page_keys: int = SCAN_KEYS_MAX,
        page_bytes: int = SCAN_BYTES_MAX,
        consistent: bool = True,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> Iterator[Item]:
        bounds = range_of(prefix, start, end)
        walk = KeyWalk(bounds, after=after, limit=limit, reverse=reverse, page_keys=page_keys, page_bytes=page_bytes)
        return self._client._reader(walk, keys_only, None, consistent, max_staleness, timeout).blocking(self._wait)

    @overload
    def scan_page(self, *, ttls: Literal[True], **options: Unpack[PageOptions]) -> TimedPage: ...
    @overload
    def scan_page(self, *, ttls: bool = False, **options: Unpack[PageOptions]) -> Page: ...
    def scan_page(
        self,
        *,
        prefix: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        limit: int = SCAN_KEYS_MAX,
        bytes_max: int = SCAN_BYTES_MAX,
        reverse: bool = False,
        keys_only: bool = False,
        ttls: bool = False,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> Page:
        return self._wait(
            self._client.scan_page(
                prefix=prefix,
                start=start,
                end=end,
                limit=limit,
                bytes_max=bytes_max,
                reverse=reverse,
                keys_only=keys_only,
                ttls=ttls,
                max_staleness=max_staleness,
                timeout=timeout,
            )
        )

    def children(
        self,
        prefix: Key = b"",
        *,
        delimiter: Key = b"/",
        after: Key | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        at: datetime | None = None,
        consistent: bool = True,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> Iterator[Child]:
        listing = Listing(*plan(prefix, delimiter=delimiter, after=after, limit=limit, reverse=reverse))
        return self._client._reader(listing, keys_only, at, consistent, max_staleness, timeout).blocking(self._wait)

    def count(
        self,
        *,
        prefix: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        consistent: bool = True,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> int:
        return self._wait(
            self._client.count(
                prefix=prefix, start=start, end=end, consistent=consistent, max_staleness=max_staleness, timeout=timeout
            )
        )

    def delete_range(
        self,
        start: Bound = ...,
        end: Bound = ...,
        *,
        prefix: Key | None = None,
        all: bool = False,
        timeout: float | None = None,
    ) -> int:
        return self._wait(self._client.delete_range(start, end, prefix=prefix, all=all, timeout=timeout))

    def snapshot(
        self,
        *,
        prefix: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        timeout: float | None = None,
    ) -> SyncSnapshot:
        return SyncSnapshot(self._client.snapshot(prefix=prefix, start=start, end=end, timeout=timeout), self._wait)

    def keep_history(
        self,
        *,
        prefix: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        timeout: float | None = None,
    ) -> SyncHistoryPin:
        pin = self._client.keep_history(prefix=prefix, start=start, end=end, timeout=timeout)
        return SyncHistoryPin(pin, self._wait)

    def routes(self, *, timeout: float | None = None) -> list[Route]:
        return self._wait(self._client.routes(timeout=timeout))

    # -- changes
    def watch(
        self,
        key: Key | None = None,
        *,
        prefix: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        resume: str | None = None,
        initial: bool = False,
        previous: bool = False,
        progress: bool = False,
        timeout: float | None = None,
    ) -> SyncWatch:
        watch = self._client.watch(
            key,
            prefix=prefix,
            start=start,
            end=end,
            resume=resume,
            initial=initial,
            previous=previous,
            progress=progress,
            timeout=timeout,
        )
        return SyncWatch(self, watch, self._open().thread)

    # -- the thread
    def run[T](self, function: Callable[[Client], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine function with the underlying Client on its event loop, and wait for the result.

        The function must not block: that would hold up other calls and lease renewals.
        """
        return self._wait(function(self._client))

    @property
    def _client(self) -> Client:
        if (self._parent or self)._closed:
            raise RuntimeError("the client is closed")
        return self._open().client

    def _path(self, plain: bool = True) -> tuple[Client, _Runner]:
        """The client for a single-key call, and the function that runs the call.

        `plain` means that the call uses only `Submitter.change` or `Submitter.get`.
        """
        if plain and not self._custom_connector and not self._closed:
            return self._open().direct, complete
        return self._client, self._wait

    def _wait[T](self, work: Coroutine[Any, Any, T]) -> T:
        return self._open().thread.call(work)

    def _open(self) -> _InKeyspace:
        """This process's client and thread. Takes no lock, which a fork could leave locked."""
        if sys.is_finalizing():
            raise RuntimeError(SHUTTING_DOWN)
        process = process_key()
        opened = self._opened.get(process)
        if opened is None:
            if self._opened and self._custom_connector:
                raise RuntimeError("a custom connector cannot be used after a fork: create a new client in the child")
            new = _Opened(self) if self._parent is None else self._parent._open().sibling(self._template)
            opened = self._opened.setdefault(process, new)
            if opened is not new or self._closed:  # another thread opened or closed first
                new.close()
        return opened

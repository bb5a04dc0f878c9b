"""Implements the stores of `kvstore.runs` for one request, with its caller's grants and its deadline."""

import asyncio
import secrets
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from kvstore.base.errors import DiskFull, KVError, Timeout
from kvstore.base.limits import SESSION_BYTES
from kvstore.base.time_corrections import Corrections
from kvstore.operations import Condition, Found, Get, Page, Txn, TxnDone, TxnOperation
from kvstore.operations.begun_work import only_otherwise
from kvstore.runs.streams import Change
from kvstore.server.api.rest.call import single
from kvstore.server.api.rest.cursors import Span
from kvstore.server.api.rest.ranges import RangeEndpoint
from kvstore.server.service.protocol import DataService, EventSource


class RunStore:
    """`service` must already act for the caller."""

    def __init__(self, service: DataService, ranges: RangeEndpoint, keyspace: str, timeout_ms: int) -> None:
        self._service = service
        self._ranges = ranges
        self._keyspace = keyspace
        self._timeout_ms = timeout_ms
        self._deadline: float | None = None  # counts from the first operation, after the body has arrived
        self._written = False

    @property
    def time_corrections(self) -> Corrections:
        return self._service.time_corrections

    @contextmanager
    def several_writes(self) -> Iterator[None]:
        """Once one transaction has committed, no failure of the request is definite."""
        try:
            yield
        except KVError as error:
            if self._written:
                raise Timeout(f"the request was partly applied ({error.message}); repeat it") from error
            raise

    async def get_record(self, key: bytes, /) -> Found | None:
        results, _, _ = await self._service.query(self._keyspace, [Get(0, key)], timeout_ms=self._left_ms())
        found = single(results)
        assert found is None or isinstance(found, Found), f"a get returned {type(found).__name__}"
        return found

    async def scan_page(self, *, start: bytes, end: bytes, limit: int, reverse: bool, keys_only: bool = False) -> Page:
        """The values are always read."""
        await asyncio.sleep(0)  # a local read may finish without yielding
        span = Span(start=start, end=end)
        return await self._ranges.read_page(
            self._service, self._keyspace, span, limit=limit, reverse=reverse, timeout_ms=self._left_ms()
        )

    async def txn(
        self, conditions: Iterable[Condition], then: Iterable[TxnOperation], otherwise: Iterable[TxnOperation], /
    ) -> TxnDone:
        txn = Txn(1, list(conditions), list(then), list(otherwise))
        try:
            done = await self._execute(txn)
        except DiskFull:  # a repeated start or signal needs no room
            if (check := only_otherwise(txn)) is None or (done := await self._execute(check)).failed is None:
                raise
        self._written |= done.failed is None
        return done

    async def _execute(self, txn: Txn) -> TxnDone:
        session = secrets.token_bytes(SESSION_BYTES)  # lets the router resend it after a change of leader
        return await self._commit(txn, session)

    async def _commit(self, txn: Txn, session: bytes, request: Txn | None = None) -> TxnDone:
        """With `request`, the session is that of an idempotency key."""
        results = await self._service.execute(
            self._keyspace, [txn], timeout_ms=self._left_ms(), session=session, low=1, request=request,
            keyed=request is not None,
        )  # fmt: skip
        done = single(results)
        assert isinstance(done, TxnDone), f"a transaction returned {type(done).__name__}"
        return done

    def _left_ms(self) -> int:
        now = asyncio.get_running_loop().time()
        self._deadline = self._deadline or now + self._timeout_ms / 1_000
        left_ms = round((self._deadline - now) * 1_000)
        if left_ms < 1:
            raise Timeout("the request did not finish in time; raise timeout_ms", definite=True)
        return left_ms


class RunSource:
    """A `runs.streams.Source`. Each read has a deadline of its own. `service` must already act for the caller."""

    def __init__(self, service: DataService, ranges: RangeEndpoint, keyspace: str, timeout_ms: int) -> None:
        self._store: Callable[[], RunStore] = partial(RunStore, service, ranges, keyspace, timeout_ms)
        self._watch = partial(service.watch, keyspace, timeout_ms=timeout_ms)

    async def get_record(self, key: bytes, /) -> Found | None:
        return await self._store().get_record(key)

    async def scan_page(self, *, start: bytes, end: bytes, limit: int, reverse: bool) -> Page:
        return await self._store().scan_page(start=start, end=end, limit=limit, reverse=reverse)

    async def watch(self, start: bytes, end: bytes) -> _Changes:
        return _Changes(await self._watch(start, end))


class _Changes:
    def __init__(self, source: EventSource) -> None:
        self._source = source

    async def next(self) -> Sequence[Change]:
        return [(event.key, event.value) for event in await self._source.next() if event.type != "progress"]

    async def close(self) -> None:
        self._source.close()

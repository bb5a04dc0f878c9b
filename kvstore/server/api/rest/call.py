"""Runs operations for a request's caller, with the request's deadline and idempotency key."""

import asyncio

from aiohttp import web

from kvstore.base.errors import Timeout
from kvstore.operations import Batch, BatchDone, Failure, Mismatch, Mutation, ReadOperation, Result
from kvstore.operations.batches import Fence, as_txn, batch_result, fenced, unfenced
from kvstore.server.api.http.identity import caller_of
from kvstore.server.api.http.problems import raise_failure
from kvstore.server.api.rest.arguments import Session
from kvstore.server.service.protocol import DataService
from kvstore.wire.stream import LINEARIZABLE


class RestCall:
    """The operations of one request. Together they take at most `timeout_ms`. Failures raise KVError."""

    def __init__(self, service: DataService, request: web.Request, keyspace: str, timeout_ms: int) -> None:
        self._service = service.acting_for(caller_of(request))
        self._keyspace = keyspace
        self._timeout_ms = timeout_ms
        self._deadline: float | None = None
        self.headers: dict[str, str] = {}  # describe the last stale read

    async def read(self, operation: ReadOperation, staleness: int = LINEARIZABLE) -> Result:
        now, timeout_ms = asyncio.get_running_loop().time(), self._timeout_ms
        if self._deadline is None:
            self._deadline = now + timeout_ms / 1_000
        else:
            timeout_ms = int((self._deadline - now) * 1_000)
            if timeout_ms < 1:
                raise Timeout("the read did not finish in time; raise timeout_ms", definite=True)
            await asyncio.sleep(0)  # a local read may finish without yielding
        results, applied, age_ms = await self._service.query(
            self._keyspace, [operation], timeout_ms=timeout_ms, max_staleness_ms=staleness
        )
        if staleness != LINEARIZABLE:
            self.headers = {"Kv-Applied-Index": str(applied), "Kv-Age-Ms": str(age_ms)}
        return single(results)

    def half_spent(self) -> bool:
        now = asyncio.get_running_loop().time()
        return self._deadline is not None and now > self._deadline - self._timeout_ms / 2_000

    async def write(self, operation: Mutation, session: Session) -> Result:
        self._deadline = self._deadline or asyncio.get_running_loop().time() + self._timeout_ms / 1_000
        results = await self._service.execute(
            self._keyspace,
            [operation],
            timeout_ms=self._timeout_ms,
            session=session.id,
            low=session.low,
            issued_at=session.issued_at,
            keyed=session.keyed,
        )
        return single(results)

    async def write_as_txn(
        self, batch: Batch, session: Session, fence: Fence | None, lease: int = 0
    ) -> BatchDone | Mismatch:
        """Apply a batch behind a fence, or with its puts attached to a lease. Only a Txn can express these."""
        done = await self.write(fenced(as_txn(batch, lease), fence), session)
        return batch_result(batch, unfenced(done, fence))


def single(results: list[Result]) -> Result:
    """The only result in `results`. Raises the matching KVError if it is a Failure."""
    assert len(results) == 1, f"one operation, {len(results)} results"
    result = results[0]
    if type(result) is Failure:
        raise_failure(result)
    return result

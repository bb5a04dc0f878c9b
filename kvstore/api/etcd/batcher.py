"""Combines the requests that arrive in one event loop iteration, on any connection, into few service calls.

Invariant: only requests with the same keyspace and credentials share a call. A call that is refused as a whole is
           divided until the refusal reaches only the requests that caused it.
Invariant: a session serves one call at a time, and the router repeats that call across leader changes. A write is sent
           in another call only after a definite failure, so it is applied at most once.
Invariant: renewals share neither a call nor an allowance with other requests, so they keep their priority.
Invariant: reads of single keys share no call with reads of ranges, which wait for their turn in the shard.
"""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from enum import IntEnum
from typing import Any

import msgspec

from kvstore.api.etcd.errors import rpc_error
from kvstore.api.etcd.rpc import Call, RpcError, Status
from kvstore.base import errors
from kvstore.base.errors import KVError, Overloaded, Timeout, Unavailable
from kvstore.base.limits import COST_BYTES, ENTRY_OPERATIONS_MAX, FRAME_OPERATIONS_MAX, KIB, MIB, SESSION_BYTES
from kvstore.base.shares import Shares
from kvstore.operations import Delete, Failure, Mutation, ReadOperation, Result, encode, traits
from kvstore.operations.etcd import ANY_STALENESS, Range, Ranged
from kvstore.router.attempts import error_of_failure
from kvstore.service.delete_audit import is_audited

REQUEST_OVERHEAD_BYTES = 4 * KIB  # charged per request, so that the byte limits also bound their number
BATCH_BYTES_MAX = 1 * MIB  # a larger request is sent alone
BATCH_COST_MAX = ENTRY_OPERATIONS_MAX  # so is a more costly one
PENDING_BYTES_MAX = 512 * MIB
PENDING_RENEWALS_MAX = 131_072  # a keyspace gets half: one for each of 65,000 leases
IDLE_SESSIONS_MAX = 256
LEADER_WAIT_MS = 500  # how long a serializable read waits for the leader
RETRY_SECONDS = 0.02

assert BATCH_COST_MAX <= FRAME_OPERATIONS_MAX  # every operation costs at least 1

_SESSION_REQUEST = Delete(0, b"etcd")  # never executed: it gives all calls of a session the same fingerprint
_CAUSED_BY_ONE = frozenset({errors.Forbidden, errors.TooLarge, errors.Invalid, errors.DiskFull})
_TEMPORARY = frozenset({Overloaded, errors.Locked, Unavailable, errors.StaleRoute, errors.SessionExpired})

Finish = Callable[[Call, Any], Any]
"""Converts a result to the value of its future, which saves the caller a task. May raise RpcError."""


class _Mode(IntEnum):
    WRITE = 0
    LINEARIZABLE = 1
    SERIALIZABLE = 2


class _Request(msgspec.Struct, gc=False):
    call: Call
    operation: Any
    finish: Finish | None
    future: asyncio.Future[Any]
    mode: _Mode

    def succeed(self, result: Result) -> None:
        if not self.future.done():
            try:
                self.future.set_result(result if self.finish is None else self.finish(self.call, result))
            except RpcError as error:
                self.future.set_exception(error)

    def fail(self, error: Exception) -> None:
        if self.mode is _Mode.WRITE and isinstance(error, RpcError) and error.status == Status.UNAVAILABLE:
            self.call.traffic.writes_failed += 1
        if not self.future.done():
            self.future.set_exception(error)


class _Batch(msgspec.Struct):
    keyspace: str
    mode: _Mode
    allowance: Shares
    requests: list[_Request] = []
    size: int = 0
    cost: int = 0


class Batcher:
    """Its futures raise RpcError. Cancelling one does not recall an operation that was already sent."""

    def __init__(self) -> None:
        self._open: dict[tuple[object, ...], _Batch] = {}
        self._tasks: dict[asyncio.Task[None], _Batch] = {}
        self._ordinary = Shares(PENDING_BYTES_MAX)
        self._renewals = Shares(PENDING_RENEWALS_MAX * REQUEST_OVERHEAD_BYTES)
        self._sessions: deque[bytes] = deque(maxlen=IDLE_SESSIONS_MAX)
        self._next_seq = 1

    def write(self, call: Call, operation: Mutation, finish: Finish | None = None) -> asyncio.Future[Any]:
        """Sets the operation's `seq`, so concurrent calls must not share the object."""
        return self._add(call, operation, finish, _Mode.WRITE, type(operation) in traits.COST_ONE)

    def read(
        self,
        call: Call,
        operation: ReadOperation,
        finish: Finish | None = None,
        *,
        serializable: bool = False,
        one_key: bool = False,
    ) -> asyncio.Future[Any]:
        """`one_key` saves working out the cost of a plain get."""
        return self._add(call, operation, finish, _Mode.SERIALIZABLE if serializable else _Mode.LINEARIZABLE, one_key)

    async def read_nearby(self, call: Call, operation: Range, *, serializable: bool) -> Ranged:
        """Read at a revision that is known to exist. Any replica that has applied it gives the same result."""
        assert operation.revision
        with suppress(KVError):
            (result,), _, _ = await call.service.query(
                call.keyspace, [operation], timeout_ms=LEADER_WAIT_MS, max_staleness_ms=ANY_STALENESS
            )
            if type(result) is Ranged:
                return result
        ranged: Ranged = await self.read(call, operation, serializable=serializable)
        return ranged

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _add(
        self, call: Call, operation: traits.Operation, finish: Finish | None, mode: _Mode, one_key: bool
    ) -> asyncio.Future[Any]:
        loop = asyncio.get_running_loop()
        future = loop.create_future()
        keyspace, caller = call.keyspace, call.caller
        size = len(encode(operation))
        cost = 1 if one_key and size < COST_BYTES else traits.cost((operation,), size)
        size += REQUEST_OVERHEAD_BYTES
        allowance = self._renewals if type(operation) in traits.RENEWALS else self._ordinary
        if not allowance.allows(keyspace, size):
            call.shed(cost)
            future.set_exception(rpc_error(Overloaded()))
            return future
        allowance.add(keyspace, size)
        heavy = cost > 1 and mode is not _Mode.WRITE
        address = caller.address if mode is _Mode.WRITE and is_audited((operation,)) else ""  # for the audit line
        key = (keyspace, mode, allowance, heavy, address, caller.name, caller.proof, caller.expires_ms, call.timeout_ms)
        batch = self._open.get(key)
        if batch is None or batch.size + size > BATCH_BYTES_MAX or batch.cost + cost > BATCH_COST_MAX:
            batch = self._open[key] = _Batch(keyspace, mode, allowance)
            task = loop.create_task(self._run(key, batch, loop.time() + call.timeout_ms / 1_000))
            self._tasks[task] = batch
            task.add_done_callback(self._release)
        batch.requests.append(_Request(call, operation, finish, future, mode))
        batch.size += size
        batch.cost += cost
        return future

    async def _run(self, key: tuple[object, ...], batch: _Batch, deadline: float) -> None:
        if self._open.get(key) is batch:
            del self._open[key]
        traffic, writes = batch.requests[0].call.traffic, len(batch.requests) if batch.mode is _Mode.WRITE else 0
        traffic.writes_pending += writes
        try:
            await self._complete(batch.requests, batch.mode, deadline)
        except Exception as error:  # a bug, which each request's transport reports
            for request in batch.requests:
                request.fail(error)
        finally:
            traffic.writes_pending -= writes

    def _release(self, task: asyncio.Task[None]) -> None:
        batch = self._tasks.pop(task)
        batch.allowance.add(batch.keyspace, -batch.size)
        if task.cancelled():
            self._open.clear()  # the task may not have started
            for request in batch.requests:
                request.fail(rpc_error(Timeout("the node stopped; the outcome is unknown")))

    async def _complete(self, requests: list[_Request], mode: _Mode, deadline: float) -> None:
        loop = asyncio.get_running_loop()
        while requests := [one for one in requests if not one.future.done()]:
            try:
                results = await self._send(requests, mode, max(1, int((deadline - loop.time()) * 1_000)))
            except KVError as error:
                if len(requests) > 1 and error.definite and type(error) in _CAUSED_BY_ONE:
                    half = len(requests) // 2
                    parts = requests[:half], requests[half:]
                    await asyncio.gather(*[self._complete(part, mode, deadline) for part in parts])
                    return
                results = [Failure(error.code, error.message, error.definite, error.reason)] * len(requests)
            if _deliver(requests, results, may_retry=loop.time() + 2 * RETRY_SECONDS < deadline) == len(requests):
                await asyncio.sleep(RETRY_SECONDS)

    async def _send(self, requests: list[_Request], mode: _Mode, timeout_ms: int) -> list[Result]:
        call, operations = requests[0].call, [one.operation for one in requests]
        if mode is _Mode.LINEARIZABLE:
            return (await call.service.query(call.keyspace, operations, timeout_ms=timeout_ms))[0]
        if mode is _Mode.SERIALIZABLE:
            return await _read_serializable(call, operations, timeout_ms)
        low = self._next_seq  # lets the shard drop the results of the session's previous call
        self._next_seq += len(operations)
        for seq, operation in enumerate(operations, low):
            operation.seq = seq
        session = self._sessions.pop() if self._sessions else os.urandom(SESSION_BYTES)
        try:
            return await call.service.execute(
                call.keyspace, operations, timeout_ms=timeout_ms, session=session, low=low, request=_SESSION_REQUEST
            )
        finally:
            self._sessions.append(session)


async def _read_serializable(call: Call, operations: list[ReadOperation], timeout_ms: int) -> list[Result]:
    """Prefers the leader: etcd's clients expect to read what they wrote through this node, whose replica may lag."""
    query = call.service.query
    if call.has_leader():
        try:
            return (await query(call.keyspace, operations, timeout_ms=min(timeout_ms, LEADER_WAIT_MS)))[0]
        except (Unavailable, Timeout):
            timeout_ms = max(1, timeout_ms - LEADER_WAIT_MS)
    return (await query(call.keyspace, operations, timeout_ms=timeout_ms, max_staleness_ms=ANY_STALENESS))[0]


def _deliver(requests: list[_Request], results: list[Result], *, may_retry: bool) -> int:
    """Resolve the futures whose results are final. Return the number of the others."""
    left = 0
    for request, result in zip(requests, results, strict=True):
        if type(result) is not Failure:
            request.succeed(result)
        elif not result.definite:
            request.fail(rpc_error(Timeout(result.message)))
        elif may_retry and type(error_of_failure(result)) in _TEMPORARY:
            left += 1
        else:
            request.fail(rpc_error(result))
    return left

"""Combines the requests that arrive in one event loop iteration, on any connection, into few service calls.

Invariant: only requests with the same keyspace and credentials share a call. A call that is refused as a whole is
           divided until the refusal reaches only the requests that caused it.
Invariant: a session serves one call at a time, and the router repeats that call across leader changes. A write is sent
           in another call only after a definite failure, so it is applied at most once.
Invariant: a patient call (deletes.py) ends once all its callers have left. Otherwise the attempts of a client that
           gives up early would pile up behind a large delete, and delete keys long after their deadlines.
Invariant: renewals share no call with other requests, so they keep their priority.
Invariant: reads of single keys share no call with reads of ranges, which wait for their turn in the shard.
"""

import asyncio
import os
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from enum import IntEnum
from functools import partial
from typing import Any

import msgspec

from kvstore.base import errors
from kvstore.base.errors import KVError, Overloaded, Timeout, Unavailable
from kvstore.base.limits import (
    COST_BYTES,
    DEADLINE_MS_MAX,
    ENTRY_OPERATIONS_MAX,
    FRAME_OPERATIONS_MAX,
    KIB,
    MIB,
    REQUEST_BYTES_MAX,
    SESSION_BYTES,
    SMALL_BYTES,
    SMALL_FRAME_OPERATIONS,
)
from kvstore.operations import Failure, Mutation, ReadOperation, Result, encode, traits
from kvstore.operations.etcd import ANY_STALENESS, Range, Ranged
from kvstore.server.api.etcd.errors import TOO_LARGE, rpc_error
from kvstore.server.api.etcd.rpc import Call, Receiver, RpcError, Status
from kvstore.server.resources.memory import Memory
from kvstore.server.resources.pool import BULK, RENEWAL, SMALL, Pool
from kvstore.server.router.attempts import error_of, error_of_failure
from kvstore.server.service.delete_audit import is_audited
from kvstore.server.service.protocol import Resume
from kvstore.wire.stream import Refused, Results

REQUEST_OVERHEAD_BYTES = 4 * KIB  # charged per request, so that the byte limits also bound their number
BATCH_BYTES_MAX = 1 * MIB  # a larger request is sent alone
BATCH_COST_MAX = ENTRY_OPERATIONS_MAX  # so is a more costly one
OPERATION_BYTES_MAX = REQUEST_BYTES_MAX - 4 * KIB
"""What any node can forward to the leader. A get or delete has its key twice, so it can outgrow its request."""
IDLE_SESSIONS_MAX = 256
LEADER_WAIT_MS = 500  # how long a serializable read waits for the leader
RETRY_SECONDS = 0.02

assert BATCH_COST_MAX <= FRAME_OPERATIONS_MAX  # every operation costs at least 1

_SINGLE_KEYS = object()  # marks the batches that need no task on the leader
_CAUSED_BY_ONE = frozenset({errors.Forbidden, errors.TooLarge, errors.Invalid, errors.DiskFull, errors.OnlyCopyDamaged})
_TEMPORARY = frozenset({Overloaded, errors.Locked, Unavailable, errors.StaleRoute, errors.SessionExpired})

_Send = Callable[[int], Awaitable[list[Result]]]  # takes a timeout in milliseconds
Finish = Callable[[Call, Any], Any]
"""Converts a result to the value of its future, which saves the caller a task. May raise RpcError."""


class _Answered:
    def done(self) -> bool:
        return True

    def set_result(self, _: Any, /) -> None: ...

    def set_exception(self, _: BaseException, /) -> None: ...


_ANSWERED = _Answered()


class _Mode(IntEnum):
    WRITE = 0
    LINEARIZABLE = 1
    SERIALIZABLE = 2


_WRITE, _LINEARIZABLE, _SERIALIZABLE = _Mode  # looking up an enum member costs as much as a call


class _Request(msgspec.Struct, gc=False):
    call: Call
    operation: Any
    finish: Finish | None
    receiver: Receiver
    mode: _Mode

    def fail(self, error: Exception) -> None:
        if self.mode is _WRITE and isinstance(error, RpcError) and error.status == Status.UNAVAILABLE:
            self.call.traffic.writes_failed += 1
        if not self.receiver.done():
            self.receiver.set_exception(error)


class _Batch(msgspec.Struct, eq=False):
    keyspace: str
    mode: _Mode
    single_keys: bool
    pool: Pool  # holds `size`
    deadline: float
    requests: list[_Request] = []
    size: int = 0
    cost: int = 0
    started: bool = False
    session: bytes = b""  # held while `submit` has the requests


class Batcher:
    """Its futures raise RpcError. Cancelling one does not recall an operation that was already sent."""

    def __init__(self, memory: Memory | None = None) -> None:
        self.memory = memory or Memory()
        self._open: dict[tuple[object, ...], _Batch] = {}
        self._due: list[_Batch] = []  # in the next loop iteration
        self._batches: dict[_Batch, asyncio.Task[None] | None] = {}  # all that are unfinished
        self._sessions: deque[bytes] = deque(maxlen=IDLE_SESSIONS_MAX)
        self._next_seq = 1

    def write(self, call: Call, operation: Mutation, finish: Finish | None = None) -> asyncio.Future[Any]:
        """Sets the operation's `seq`, so concurrent calls must not share the object."""
        future, size = asyncio.get_running_loop().create_future(), len(encode(operation))
        address = call.caller.address if is_audited((operation,)) else ""  # for the audit line
        if call.on_write is not None:
            finish = call.on_write(operation, finish, future)
        request = _Request(call, operation, finish, future, _WRITE)
        self._add(request, size, traits.cost((operation,), size), address)
        return future

    def read(
        self, call: Call, operation: ReadOperation, finish: Finish | None = None, *, serializable: bool = False
    ) -> asyncio.Future[Any]:
        future, size = asyncio.get_running_loop().create_future(), len(encode(operation))
        request = _Request(call, operation, finish, future, _SERIALIZABLE if serializable else _LINEARIZABLE)
        cost = traits.cost((operation,), size)
        self._add(request, size, cost, cost > 1)
        return future

    def change(
        self,
        call: Call,
        operation: Mutation,
        finish: Finish,
        receiver: Receiver,
        size: int,
        keys: int,
        apart: object = _SINGLE_KEYS,
    ) -> None:
        """Like `write`, for an operation of about `size` bytes that touches a known number of single keys."""
        if call.on_write is not None:
            assert isinstance(receiver, asyncio.Future)
            finish = call.on_write(operation, finish, receiver)
        self._add(_Request(call, operation, finish, receiver, _WRITE), size, keys + size // COST_BYTES, apart)

    def get(self, call: Call, operation: Range, finish: Finish, receiver: Receiver, serializable: bool) -> None:
        """Like `read`, for one key."""
        request = _Request(call, operation, finish, receiver, _SERIALIZABLE if serializable else _LINEARIZABLE)
        size = 2 * len(operation.start)
        self._add(request, size, 1 + size // COST_BYTES, _SINGLE_KEYS)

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
        tasks = [task for task in self._batches.values() if task is not None]
        self._open.clear()
        self._due.clear()
        for batch in list(self._batches):
            self._release(batch)
            for request in batch.requests:
                request.fail(rpc_error(Timeout("the node stopped; the outcome is unknown")))
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def _add(self, request: _Request, size: int, cost: int, apart: object) -> None:
        """Requests share a call only if their `apart` is equal."""
        call, mode = request.call, request.mode
        keyspace, caller = call.keyspace, call.caller
        renews = type(request.operation) in traits.RENEWALS
        if size <= SMALL_BYTES:
            lane = RENEWAL if renews else SMALL
        elif size <= OPERATION_BYTES_MAX:
            lane = BULK
        else:
            request.receiver.set_exception(TOO_LARGE())
            return
        size += REQUEST_OVERHEAD_BYTES
        if (pool := self.memory.requests.admit(keyspace, size, lane)) is None:
            call.shed(cost)
            request.receiver.set_exception(rpc_error(Overloaded()))
            return
        pool.add(keyspace, size)
        key = (keyspace, mode, pool, renews, apart, caller.name, caller.proof, caller.expires_ms, call.timeout_ms)
        batch = self._open.get(key)
        if batch is None or batch.size + size > BATCH_BYTES_MAX or batch.cost + cost > BATCH_COST_MAX:
            loop = asyncio.get_running_loop()
            deadline = loop.time() + call.timeout_ms / 1_000
            batch = self._open[key] = _Batch(keyspace, mode, apart is _SINGLE_KEYS, pool, deadline)
            self._batches[batch] = None
            if not self._due:
                loop.call_soon(self._start_due)
            self._due.append(batch)
        batch.requests.append(request)
        batch.size += size
        batch.cost += cost

    def _start_due(self) -> None:
        due, self._due = self._due, []
        self._open.clear()
        service = None
        for batch in due:
            call = batch.requests[0].call
            if batch.mode is _WRITE:
                call.traffic.writes_pending += len(batch.requests)
            batch.started = True
            if batch.single_keys and batch.mode is not _SERIALIZABLE and self._submit(batch):
                service = call.service
            else:
                self._spawn(batch, None)
        if service is not None:  # only now, so that the batches share their messages
            service.begin_reads()
            service.begin_writes()

    def _submit(self, batch: _Batch) -> bool:
        """Return False if the batch has not been offered to the service."""
        requests = batch.requests
        call, operations = requests[0].call, [one.operation for one in requests if not one.receiver.done()]
        if len(operations) < len(requests):
            return False
        low = 0
        if batch.mode is _WRITE:
            batch.session, low = self._take_session(operations)
        try:
            sent = call.service.submit(
                call.keyspace,
                operations,
                lambda answer: call.service.after_iteration(partial(self._on_answer, batch, answer)),
                timeout_ms=call.timeout_ms,
                session=batch.session,
                low=low,
                keyed=False,
            )
        except Exception as error:
            self._spawn(batch, partial(_raise, error))
            return True
        if not sent and batch.session:
            self._sessions.append(batch.session)
            batch.session = b""
        return sent

    def _on_answer(self, batch: _Batch, answer: Results | Refused | Resume) -> None:
        if batch not in self._batches:
            return  # the node is stopping
        if not isinstance(answer, Results) or Failure in map(type, answer.results):
            self._spawn(batch, partial(_results_of, answer))  # which may divide the batch or repeat a part
            return
        self._release(batch)
        try:
            _deliver(batch.requests, answer.results, may_retry=False)
        except Exception as error:
            _fail_all(batch, error)

    def _spawn(self, batch: _Batch, resume: _Send | None) -> None:
        self._batches[batch] = asyncio.get_running_loop().create_task(self._run(batch, resume))

    async def _run(self, batch: _Batch, resume: _Send | None) -> None:
        if batch.requests[0].call.timeout_ms == DEADLINE_MS_MAX:
            for request in batch.requests:
                if isinstance(request.receiver, asyncio.Future):
                    request.receiver.add_done_callback(partial(self._end_if_abandoned, batch))
        try:
            await self._complete(batch.requests, batch.mode, batch.deadline, resume)
        except Exception as error:
            _fail_all(batch, error)
        finally:
            if batch in self._batches:
                self._release(batch)

    def _end_if_abandoned(self, batch: _Batch, future: asyncio.Future[Any]) -> None:
        task = self._batches.get(batch)
        if future.cancelled() and task is not None and all(one.receiver.done() for one in batch.requests):
            task.cancel()

    def _release(self, batch: _Batch) -> None:
        del self._batches[batch]
        batch.pool.add(batch.keyspace, -batch.size)
        if batch.mode is _WRITE and batch.started:
            batch.requests[0].call.traffic.writes_pending -= len(batch.requests)
        if batch.session:
            self._sessions.append(batch.session)

    async def _complete(
        self, requests: list[_Request], mode: _Mode, deadline: float, resume: _Send | None = None
    ) -> None:
        """`resume` finishes a call that already has all the requests."""
        loop = asyncio.get_running_loop()
        while requests := requests if resume else [one for one in requests if not one.receiver.done()]:
            send, resume = resume or partial(self._send, requests, mode), None
            try:
                results = await send(max(1, int((deadline - loop.time()) * 1_000)))
            except KVError as error:
                if all(parts := _divided(requests, error)):
                    await asyncio.gather(*[self._complete(part, mode, deadline) for part in parts])
                    return
                results = [Failure(error.code, error.message, error.definite, error.reason)] * len(requests)
            left = _deliver(requests, results, may_retry=loop.time() + 2 * RETRY_SECONDS < deadline)
            del results  # no pool is charged for them, so they must not wait for the next attempt
            if left == len(requests):
                await asyncio.sleep(RETRY_SECONDS)

    async def _send(self, requests: list[_Request], mode: _Mode, timeout_ms: int) -> list[Result]:
        call, operations = requests[0].call, [one.operation for one in requests]
        if mode is _LINEARIZABLE:
            return (await call.service.query(call.keyspace, operations, timeout_ms=timeout_ms))[0]
        if mode is _SERIALIZABLE:
            return await read_serializable(call, operations, timeout_ms, call.shown.revision)
        session, low = self._take_session(operations)
        try:
            return await call.service.execute(
                call.keyspace, operations, timeout_ms=timeout_ms, session=session, low=low, keyed=False
            )
        finally:
            self._sessions.append(session)

    def _take_session(self, operations: list[Mutation]) -> tuple[bytes, int]:
        """Number the operations. The first number lets the shard drop the results of the session's previous call."""
        low = self._next_seq
        self._next_seq += len(operations)
        for seq, operation in enumerate(operations, low):
            operation.seq = seq
        return self._sessions.pop() if self._sessions else os.urandom(SESSION_BYTES), low


def _divided(requests: list[_Request], error: KVError) -> tuple[list[_Request], list[_Request]]:
    """The parts in which to repeat a refused call. If one is empty, the refusal concerns all its requests."""
    if type(error) is errors.RateLimited:  # small requests do not wait for the debt of bulk work
        small: list[_Request] = []
        bulk: list[_Request] = []
        for one in requests:
            (small if traits.count((one.operation,)) <= SMALL_FRAME_OPERATIONS else bulk).append(one)
        return small, bulk
    half = len(requests) // 2 if error.definite and type(error) in _CAUSED_BY_ONE else 0
    return requests[:half], requests[half:]


async def _results_of(answer: Results | Refused | Resume, timeout_ms: int) -> list[Result]:
    if isinstance(answer, Refused):
        raise error_of(answer)
    return (answer if isinstance(answer, Results) else await answer(timeout_ms)).results


async def _raise(error: Exception, _timeout_ms: int) -> list[Result]:
    raise error


def _fail_all(batch: _Batch, error: Exception) -> None:
    """After a bug, which each request's transport reports."""
    for request in batch.requests:
        request.fail(error)


async def read_serializable(
    call: Call, operations: list[ReadOperation], timeout_ms: int, since: int = 0
) -> list[Result]:
    """From the leader if it responds soon, or else from any replica that has applied the revision `since`."""
    query = call.service.query
    if call.has_leader():
        try:
            return (await query(call.keyspace, operations, timeout_ms=min(timeout_ms, LEADER_WAIT_MS)))[0]
        except Unavailable, Timeout:
            timeout_ms = max(1, timeout_ms - LEADER_WAIT_MS)
    stale = query(call.keyspace, operations, timeout_ms=timeout_ms, max_staleness_ms=ANY_STALENESS, since=since)
    return (await stale)[0]


def _deliver(requests: list[_Request], results: list[Result], *, may_retry: bool) -> int:
    """Resolve the futures whose results are final. Return the number of the others."""
    left = 0
    for request, result in zip(requests, results, strict=True):
        if type(result) is not Failure:
            receiver, finish = request.receiver, request.finish
            if not receiver.done():
                try:
                    receiver.set_result(result if finish is None else finish(request.call, result))
                except RpcError as error:
                    receiver.set_exception(error)
            request.receiver = _ANSWERED  # a future keeps its result, and the batch may last for seconds
        elif not result.definite:
            request.fail(rpc_error(Timeout(result.message)))
        elif may_retry and type(error_of_failure(result)) in _TEMPORARY:
            left += 1
        else:
            request.fail(rpc_error(result, request.call))
    return left

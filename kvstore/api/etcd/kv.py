"""The KV service: Range, Put, DeleteRange, Txn and Compact.

Invariant: once a transaction has written, its only possible error is the one for an unknown outcome.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterator
from operator import attrgetter
from typing import Any, NamedTuple

from msgspec.structs import replace

from kvstore.api.etcd import errors, kv_requests
from kvstore.api.etcd import messages as pb
from kvstore.api.etcd.batcher import Batcher
from kvstore.api.etcd.convert import add_key_values, key_value
from kvstore.api.etcd.ranges import RangeReader
from kvstore.api.etcd.rpc import Call, Message, Method, RpcError
from kvstore.operations import Put
from kvstore.operations.etcd import (
    Changed,
    CompactTo,
    NestedDone,
    NestedTxn,
    Range,
    Ranged,
    Remove,
    Update,
    has_writes,
    steps_of,
)

ITEMS_PER_STEP = 2_000  # converted before other work gets a turn


def methods(batcher: Batcher) -> list[Method]:
    service = _KvService(batcher)
    return [
        Method("/etcdserverpb.KV/Range", ("kv/range",), pb.RangeRequest, service.range),
        Method("/etcdserverpb.KV/Put", ("kv/put",), pb.PutRequest, service.put),
        Method("/etcdserverpb.KV/DeleteRange", ("kv/deleterange",), pb.DeleteRangeRequest, service.delete_range),
        Method("/etcdserverpb.KV/Txn", ("kv/txn",), pb.TxnRequest, service.txn),
        Method("/etcdserverpb.KV/Compact", ("kv/compaction",), pb.CompactionRequest, service.compact),
    ]


class _Executed(NamedTuple):
    """An operation that a transaction executed, with its RequestOp and its still empty ResponseOp."""

    operation: Range | Update | Remove
    result: Any
    request: Message
    response: Message

    @property
    def wrote(self) -> bool:
        return isinstance(self.operation, Update) or (isinstance(self.operation, Remove) and self.result.count > 0)


class _KvService:
    def __init__(self, batcher: Batcher) -> None:
        self._batcher = batcher
        self._ranges = RangeReader(batcher)

    def range(self, call: Call, request: Message) -> Awaitable[Message]:
        operation = kv_requests.to_range(request)
        if request.range_end or operation.revision or request.sort_target:
            return self._range_in_parts(call, request, operation)
        return self._batcher.read(call, operation, _get_response, serializable=request.serializable)

    async def _range_in_parts(self, call: Call, request: Message, operation: Range) -> Message:
        async with self._ranges.budget(call, serializable=request.serializable) as budget:
            ranged = await self._ranges.read(call, operation, budget, serializable=request.serializable)
            response = pb.RangeResponse(header=call.header(ranged.revision))
            await _fill_range(response, request, ranged)
            return response

    def put(self, call: Call, request: Message) -> Awaitable[Message]:
        update = kv_requests.to_update(request)
        kv_requests.check_size(request)
        if update.value is not None and update.lease == 0 and not update.previous:
            return self._batcher.write(call, Put(0, update.key, update.value), _put_response)
        return self._batcher.write(call, NestedTxn(0, [], [update]), _update_response)

    def delete_range(self, call: Call, request: Message) -> Awaitable[Message]:
        remove = kv_requests.to_remove(request)
        kv_requests.check_size(request)
        return self._batcher.write(call, NestedTxn(0, [], [remove]), _remove_response)

    async def compact(self, call: Call, request: Message) -> Message:
        if request.revision < 0:
            raise errors.COMPACTED()
        revision = await self._batcher.write(call, CompactTo(0, request.revision))
        return pb.CompactionResponse(header=call.header(revision))

    async def txn(self, call: Call, request: Message) -> Message:
        txn = kv_requests.to_txn(request)
        if has_writes(txn):
            kv_requests.check_size(request)
            return await self._txn_response(call, request, txn, await self._batcher.write(call, txn))
        serializable = all(one.request_range.serializable for one in (*request.success, *request.failure))
        try:
            done = await self._batcher.read(call, txn, serializable=serializable)
        except RpcError as error:
            if error.message != errors.TOO_LARGE.message:
                raise
            done = await self._choose_branches(call, request, serializable=serializable)
        return await self._txn_response(call, request, txn, done, serializable=serializable)

    async def _choose_branches(self, call: Call, request: Message, *, serializable: bool) -> NestedDone:
        """Evaluate only the conditions of a read-only transaction, so that its ranges can be read in parts."""
        txn = kv_requests.to_txn(request)
        for operation in steps_of(txn):
            if isinstance(operation, Range):
                operation.end = operation.start
        return _without_ranges(await self._batcher.read(call, txn, serializable=serializable))

    async def _txn_response(
        self, call: Call, request: Message, txn: NestedTxn, done: NestedDone, *, serializable: bool = False
    ) -> Message:
        """As in etcd, an operation's header holds only the revision that was current after it."""
        response = pb.TxnResponse(header=call.header(done.revision))
        steps = list(_executed(request, txn, done, response))
        wrote = any(step.wrote for step in steps)
        revision = done.revision - wrote
        for step in steps:
            if isinstance(step.operation, Update):
                _fill_put(part := step.response.response_put, step.result)
            elif isinstance(step.operation, Remove):
                _fill_delete(part := step.response.response_delete_range, step.result)
            else:
                part = step.response.response_range
                if step.result is not None:
                    await _fill_range(part, step.request.request_range, step.result)
            part.header.revision = revision = done.revision if step.wrote else revision
        if unread := [step for step in steps if step.result is None]:
            try:
                await self._read_separately(call, unread, done.revision, serializable=serializable)
            except RpcError as error:
                if wrote:
                    raise errors.TIMED_OUT() from error
                raise
        return response

    async def _read_separately(self, call: Call, steps: list[_Executed], revision: int, *, serializable: bool) -> None:
        async with self._ranges.budget(call, serializable=serializable) as budget:
            for operation, _, request, response in steps:
                assert isinstance(operation, Range)
                past = replace(operation, revision=operation.revision or revision)
                ranged = await self._ranges.read(call, past, budget, serializable=serializable)
                await _fill_range(response.response_range, request.request_range, ranged)


def _without_ranges(done: NestedDone) -> NestedDone:
    results = [_without_ranges(one) if isinstance(one, NestedDone) else None for one in done.results]
    return replace(done, results=results)


def _executed(request: Message, txn: NestedTxn, done: NestedDone, response: Message) -> Iterator[_Executed]:
    """Give the response the structure of the branches that ran, and yield their operations in order."""
    response.succeeded = done.succeeded
    requests, operations = (request.success, txn.then) if done.succeeded else (request.failure, txn.otherwise)
    for asked, operation, result in zip(requests, operations, done.results, strict=True):
        part = response.responses.add()
        if isinstance(operation, NestedTxn):
            assert isinstance(result, NestedDone)
            part.response_txn.header.SetInParent()
            yield from _executed(asked.request_txn, operation, result, part.response_txn)
        else:
            yield _Executed(operation, result, asked, part)


async def _fill_range(response: Message, request: Message, ranged: Ranged) -> None:
    items, more = ranged.items, ranged.more
    if kv_requests.sorts_first_keys_only(request):
        more = len(items) > request.limit
        items = sorted(items, key=attrgetter(kv_requests.SORT_TARGETS[request.sort_target]))[: request.limit]
    response.count, response.more = ranged.count, more
    for at in range(0, len(items), ITEMS_PER_STEP):
        if at:
            await asyncio.sleep(0)
        some = items[at : at + ITEMS_PER_STEP]
        if request.keys_only and request.sort_target == pb.RangeRequest.VALUE:
            some = [replace(one, value=b"") for one in some]
        add_key_values(response.kvs, some)


def _fill_put(response: Message, changed: Changed) -> None:
    if changed.previous:
        response.prev_kv.CopyFrom(key_value(changed.previous[0]))


def _fill_delete(response: Message, changed: Changed) -> None:
    response.deleted = changed.count
    add_key_values(response.prev_kvs, changed.previous)


def _get_response(call: Call, ranged: Ranged) -> Message:
    assert ranged.cursor is None, "the current record of one key is read in one step"
    response = pb.RangeResponse(header=call.header(ranged.revision), count=ranged.count)
    add_key_values(response.kvs, ranged.items)
    return response


def _put_response(call: Call, revision: int) -> Message:
    return pb.PutResponse(header=call.header(revision))


def _update_response(call: Call, done: NestedDone) -> Message:
    assert isinstance(done.results[0], Changed)
    response = pb.PutResponse(header=call.header(done.revision))
    _fill_put(response, done.results[0])
    return response


def _remove_response(call: Call, done: NestedDone) -> Message:
    assert isinstance(done.results[0], Changed)
    response = pb.DeleteRangeResponse(header=call.header(done.revision))
    _fill_delete(response, done.results[0])
    return response

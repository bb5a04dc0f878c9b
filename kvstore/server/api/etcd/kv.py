"""The KV service: Range, RangeStream, Put, DeleteRange, Txn and Compact.

Invariant: once a transaction has written, its only possible error is the one for an unknown outcome.
"""

import asyncio
from collections.abc import Awaitable, Iterator
from functools import partial
from operator import attrgetter
from typing import Any, NamedTuple

from msgspec.structs import replace

from kvstore.operations.etcd import (
    Changed,
    CompactTo,
    KeyValue,
    NestedDone,
    NestedTxn,
    Range,
    Remove,
    Update,
    steps_of,
)
from kvstore.server.api.etcd import deletes, errors, kv_requests, ordering, range_stream, read_only_txn
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.batcher import Batcher
from kvstore.server.api.etcd.composed import Composed
from kvstore.server.api.etcd.ranges import RESTARTS_MAX, Budget, Listed, RangeReader
from kvstore.server.api.etcd.rpc import Call, Direct, Message, Method, RpcError, Stream
from kvstore.server.api.etcd.single_keys import SingleKeys
from kvstore.server.resources.long_work import Slices
from kvstore.server.state.session import result_weight

_KEYS_FIELD = {"response_range": "kvs", "response_delete_range": "prev_kvs", "response_put": "prev_kv"}


def methods(batcher: Batcher) -> list[Method]:
    single = SingleKeys(batcher)
    service = _KvService(batcher, single)
    return [
        Method("/etcdserverpb.KV/Range", ("kv/range",), pb.RangeRequest, service.range, direct=single.range),
        Method("/etcdserverpb.KV/RangeStream", (), pb.RangeRequest, streaming=service.range_stream),
        Method("/etcdserverpb.KV/Put", ("kv/put",), pb.PutRequest, service.put, direct=single.put),
        Method("/etcdserverpb.KV/DeleteRange", ("kv/deleterange",), pb.DeleteRangeRequest, service.delete_range),
        Method("/etcdserverpb.KV/Txn", ("kv/txn",), pb.TxnRequest, service.txn, direct=single.txn),
        Method("/etcdserverpb.KV/Compact", ("kv/compaction",), pb.CompactionRequest, service.compact),
    ]


class _Executed(NamedTuple):
    """An operation that a transaction executed, with its RequestOp and its still empty ResponseOp."""

    operation: Range | Update | Remove
    result: Any
    request: Message
    response: Message
    keys: list[bytes]  # serialized keys that are not in the response

    @property
    def wrote(self) -> bool:
        return isinstance(self.operation, Update) or (isinstance(self.operation, Remove) and self.result.count > 0)


class _KvService:
    def __init__(self, batcher: Batcher, single: SingleKeys) -> None:
        self._batcher = batcher
        self._single = single
        self._ranges = RangeReader(batcher)

    def range(self, call: Call, request: Message) -> Awaitable[Message]:
        future = _started(self._single.range, call, request)
        return future or self._range_in_parts(call, request, kv_requests.to_range(request))

    async def _range_in_parts(self, call: Call, request: Message, operation: Range) -> Message:
        read = partial(self._list, call, request, operation, serializable=request.serializable)
        listed = await self._ranges.within_budget(call, read, serializable=request.serializable)
        head = pb.RangeResponse(header=call.header(listed.revision), count=listed.total, more=listed.more)
        return Composed(head, "kvs", listed.kvs)

    async def range_stream(self, call: Call, stream: Stream) -> None:
        request, operation = await range_stream.receive(stream)
        chunks, serializable = range_stream.Chunks(stream), request.serializable
        async with self._ranges.budget(call, serializable=serializable, streamed=True) as budget:
            if request.sort_target:  # etcd accepts this without a sort order; sorting needs the whole result
                listed = await self._list(call, request, operation, budget, serializable=serializable)
            else:
                listed = await self._ranges.read_into(chunks, call, operation, budget, serializable=serializable)
            await chunks.end(call, listed)

    def _list(
        self,
        call: Call,
        request: Message,
        operation: Range,
        budget: Budget,
        *,
        serializable: bool,
        continued: bool = False,
    ) -> Awaitable[Listed]:
        resort = kv_requests.SORT_TARGETS[request.sort_target] if kv_requests.sorts_first_keys_only(request) else None
        keys_only = request.keys_only and not operation.keys_only
        return self._ranges.read(
            call, operation, budget, serializable=serializable, resort=resort, keys_only=keys_only, continued=continued
        )

    def put(self, call: Call, request: Message) -> Awaitable[Message]:
        future = _started(self._single.put, call, request)
        assert future is not None
        return future

    def delete_range(self, call: Call, request: Message) -> Awaitable[Message]:
        remove = kv_requests.to_remove(request)
        kv_requests.check_size(call, request.ByteSize())
        if remove.previous and request.range_end:
            return self._delete_and_list(call, remove)
        call = deletes.patient(call) if request.range_end else call
        return self._batcher.write(call, NestedTxn(0, [], [remove]), _remove_response)

    async def _delete_and_list(self, call: Call, remove: Remove) -> Message:
        done, previous = await deletes.write(self._batcher, self._ranges, call, NestedTxn(0, [], [remove]))
        changed = done.results[0]
        assert isinstance(changed, Changed)
        head = pb.DeleteRangeResponse(header=call.header(done.revision), deleted=changed.count)
        slices = call.slices().holding(result_weight(changed))
        parts = previous.get(id(remove)) or await _serialize(head, "prev_kvs", changed.previous, slices)
        return Composed(head, "prev_kvs", parts)

    async def compact(self, call: Call, request: Message) -> Message:
        if request.revision < 0:
            raise errors.COMPACTED()
        revision = await self._batcher.write(call, CompactTo(0, request.revision))
        return pb.CompactionResponse(header=call.header(revision))

    def txn(self, call: Call, request: Message) -> Awaitable[Message]:
        return _started(self._single.txn, call, request) or self._any_txn(call, request)

    async def _any_txn(self, call: Call, request: Message) -> Message:
        txn = await call.slices().run(kv_requests.to_txn(request, call.limits))
        kinds = set(map(type, steps_of(txn)))
        if Update in kinds or Remove in kinds:
            kv_requests.check_size(call, request.ByteSize())
            if Remove in kinds and deletes.ranges_deleted(txn):
                done, previous = await deletes.write(self._batcher, self._ranges, call, txn)
                return await self._txn_response(call, request, txn, done, previous=previous)
            return await self._txn_response(call, request, txn, await self._batcher.write(call, txn))
        serializable = all(one.request_range.serializable for one in (*request.success, *request.failure))
        if read_only_txn.reads_single_keys(txn):
            try:
                done = await self._batcher.read(call, txn, serializable=serializable)
            except RpcError as error:
                if error.kind is not errors.TOO_LARGE:
                    raise
            else:
                return await self._txn_response(call, request, txn, done, serializable=serializable)
        return await self._txn_in_parts(call, request, txn, serializable=serializable)

    async def _txn_in_parts(self, call: Call, request: Message, txn: NestedTxn, *, serializable: bool) -> Message:
        """Starts again if a compaction overtakes it."""
        for _ in range(1 + RESTARTS_MAX):
            try:
                done = await read_only_txn.choose(self._batcher, call, txn, serializable=serializable)
                return await self._txn_response(call, request, txn, done, serializable=serializable)
            except RpcError as error:
                if error.kind is not errors.COMPACTED:
                    raise
        names_revision = any(isinstance(step, Range) and step.revision for step in steps_of(txn))
        raise errors.COMPACTED() if names_revision else errors.TIMED_OUT()

    async def _txn_response(
        self,
        call: Call,
        request: Message,
        txn: NestedTxn,
        done: NestedDone,
        *,
        serializable: bool = False,
        previous: deletes.Previous | None = None,
    ) -> Message:
        """As in etcd, an operation's header holds only the revision that was current after it."""
        response = pb.TxnResponse(header=call.header(done.revision))
        steps = list(_executed(request, txn, done, response))
        wrote = any(step.wrote for step in steps)
        revision = done.revision - wrote
        slices: Slices | None = None
        for step in steps:
            call.traffic.txn_steps[type(step.operation)] += 1
            part, field, items = _fill_step(step)
            part.header.revision = revision = done.revision if step.wrote else revision
            if previous and id(step.operation) in previous:
                step.keys.extend(previous[id(step.operation)])
            elif len(items) == len(steps) == 1:
                ordering.add_to(part, field, items)
            elif items:
                slices = slices or call.slices().holding(result_weight(done))
                step.keys.extend(await _serialize(part, field, items, slices))
        if unread := [step for step in steps if step.result is None]:
            try:
                await self._read_separately(call, unread, done.revision, serializable=serializable)
            except RpcError as error:
                if wrote:
                    raise errors.TIMED_OUT() from error
                raise
        return _compose(response, iter(steps)) if slices or unread or previous else response

    async def _read_separately(self, call: Call, steps: list[_Executed], revision: int, *, serializable: bool) -> None:
        async with self._ranges.budget(call, serializable=serializable) as budget:
            for operation, _, request, response, keys in steps:
                assert isinstance(operation, Range)
                past = replace(operation, revision=operation.revision or revision)
                listed = await self._list(
                    call,
                    request.request_range,
                    past,
                    budget,
                    serializable=serializable,
                    continued=not operation.revision,
                )
                response.response_range.count, response.response_range.more = listed.total, listed.more
                keys.extend(listed.kvs)


def _started(direct: Direct, call: Call, request: Message) -> asyncio.Future[Message] | None:
    future = asyncio.get_running_loop().create_future()
    return future if direct(call, request, request.ByteSize(), future) else None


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
            yield _Executed(operation, result, asked, part, [])


def _fill_step(step: _Executed) -> tuple[Message, str, list[KeyValue]]:
    """Fill in a step's response, except for its list of keys. Return it, that field's name and those keys."""
    result = step.result
    if isinstance(step.operation, Update):
        ordering.add_to(step.response.response_put, "prev_kv", result.previous)
        return step.response.response_put, "", []
    if isinstance(step.operation, Remove):
        step.response.response_delete_range.deleted = result.count
        return step.response.response_delete_range, "prev_kvs", result.previous
    request, response = step.request.request_range, step.response.response_range
    if result is None:
        return response, "kvs", []
    items, response.count, response.more = result.items, result.count, result.more
    if kv_requests.sorts_first_keys_only(request):
        response.more = len(items) > request.limit
        items = sorted(items, key=attrgetter(kv_requests.SORT_TARGETS[request.sort_target]))[: request.limit]
    if request.keys_only and not step.operation.keys_only:
        items = [replace(one, value=b"") for one in items]
    return response, "kvs", items


async def _serialize(head: Message, field: str, items: list[KeyValue], slices: Slices) -> list[bytes]:
    parts = []
    for piece in ordering.in_pieces(items):
        await slices.pause()
        parts.append(ordering.serialize(piece, type(head), field))
    return parts


def _compose(response: Message, steps: Iterator[_Executed]) -> Composed:
    """A TxnResponse with the serialized keys of its steps."""
    operations = []
    for operation in response.responses:
        name = operation.WhichOneof("response")
        part = getattr(operation, name)
        value = _compose(part, steps) if name == "response_txn" else Composed(part, _KEYS_FIELD[name], next(steps).keys)
        operations.append(Composed(pb.ResponseOp(), name, [value]))
    return Composed(pb.TxnResponse(header=response.header, succeeded=response.succeeded), "responses", operations)


def _remove_response(call: Call, done: NestedDone) -> Message:
    assert isinstance(done.results[0], Changed)
    response = pb.DeleteRangeResponse(header=call.header(done.revision), deleted=done.results[0].count)
    ordering.add_to(response, "prev_kvs", done.results[0].previous)
    return response

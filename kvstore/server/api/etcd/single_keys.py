"""Serves the commonest requests without a protobuf response: a get, a put, and transactions of puts or by Kubernetes.

Each method is a `rpc.Direct`. Its responses equal those that kv.py builds for the same results.

Invariant: like `Call.header`, each response notes its revision in `Call.shown`.
"""

from functools import lru_cache, partial

from kvstore.operations import Put
from kvstore.operations.etcd import Changed, NestedDone, NestedTxn, PutAll, Range, Ranged, Remove, Update
from kvstore.server.api.etcd import kv_requests
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.batcher import Batcher
from kvstore.server.api.etcd.composed import varint
from kvstore.server.api.etcd.ordering import serialize
from kvstore.server.api.etcd.rpc import Call, Message, Receiver


class SingleKeys:
    def __init__(self, batcher: Batcher) -> None:
        self._batcher = batcher

    def range(self, call: Call, request: Message, size: int, receiver: Receiver) -> bool:
        key = request.key
        if 0 < len(key) == size - (2 if size < 130 else 3):  # the key is its only field
            self._batcher.get(call, Range(0, key, key + b"\0"), _get_response, receiver, False)
        elif request.range_end or request.revision > 0 or request.sort_target:
            return False
        else:
            self._batcher.get(call, kv_requests.to_range(request), _get_response, receiver, request.serializable)
        return True

    def put(self, call: Call, request: Message, size: int, receiver: Receiver) -> bool:
        update = kv_requests.to_update(request)
        kv_requests.check_size(call, size)
        if update.value is not None and update.lease == 0 and not update.previous:
            self._batcher.change(call, Put(0, update.key, update.value), _put_response, receiver, size, 1)
        else:
            self._batcher.change(call, NestedTxn(0, [], [update]), _update_response, receiver, size, 1)
        return True

    def txn(self, call: Call, request: Message, size: int, receiver: Receiver) -> bool:
        if (txn := kv_requests.to_short_txn(request, call.limits)) is None:
            return self._put_all(call, request, size, receiver)
        kv_requests.check_size(call, size)
        self._batcher.change(call, txn, partial(_txn_response, txn), receiver, size, len(txn.conditions) + 1)
        return True

    def _put_all(self, call: Call, request: Message, size: int, receiver: Receiver) -> bool:
        if (puts := kv_requests.to_put_all(request, call.limits)) is None:
            return False
        kv_requests.check_size(call, size)
        count = len(puts.keys)
        self._batcher.change(call, puts, partial(_put_all_response, count), receiver, size, count, apart=PutAll)
        return True


def _header(origin: bytes, revision: int) -> bytes:
    """Field 1 of every response. It is shorter than 128 bytes."""
    header = origin + b"\x18" + varint(revision) if revision else origin
    return b"\x0a%c%b" % (len(header), header)


def _range_fields(ranged: Ranged) -> bytes:
    """Of a RangeResponse for one key."""
    assert ranged.cursor is None, "the current record of one key is read in one step"
    return (serialize(ranged.items) if ranged.items else b"") + (b"\x20\x01" if ranged.count else b"")


def _previous(changed: Changed, kind: Message = pb.PutResponse, field: str = "prev_kv") -> bytes:
    return serialize(changed.previous, kind, field) if changed.previous else b""


@lru_cache(maxsize=64)
def _read_header(origin: bytes, revision: int) -> bytes:
    """The gets of a batch share their revision."""
    return _header(origin, revision)


def _get_response(call: Call, ranged: Ranged) -> bytes:
    if (revision := ranged.revision) > call.shown.revision:
        call.shown.revision = revision
    return _read_header(call.origin, revision) + _range_fields(ranged)


def _put_response(call: Call, revision: int) -> bytes:
    if revision > call.shown.revision:
        call.shown.revision = revision
    return _header(call.origin, revision)


def _put_all_response(count: int, call: Call, revision: int) -> bytes:
    call.traffic.txn_steps[Update] += count
    put = _header(b"", revision)
    return _put_response(call, revision) + b"\x10\x01" + b"\x1a%c\x12%c%b" % (len(put) + 2, len(put), put) * count


def _update_response(call: Call, done: NestedDone) -> bytes:
    assert type(done.results[0]) is Changed
    return _put_response(call, done.revision) + _previous(done.results[0])


def _txn_response(txn: NestedTxn, call: Call, done: NestedDone) -> bytes:
    """As in etcd, the operation's own header holds only the revision."""
    call.shown.note(done.revision)
    revision = b"\x18" + varint(done.revision) if done.revision else b""
    header = call.origin + revision
    head = b"\x0a%c%b%b" % (len(header), header, b"\x10\x01" if done.succeeded else b"")
    if not done.results:
        return head
    result, kind = done.results[0], type((txn.then if done.succeeded else txn.otherwise)[0])
    call.traffic.txn_steps[kind] += 1
    if type(result) is Ranged:
        tag, fields = b"\x0a", _range_fields(result)
    elif kind is Update:
        assert type(result) is Changed
        tag, fields = b"\x12", _previous(result)
    else:
        assert kind is Remove and type(result) is Changed
        deleted = b"\x10\x01" if result.count else b""
        tag, fields = b"\x1a", deleted + _previous(result, pb.DeleteRangeResponse, "prev_kvs")
    length = varint(2 + len(revision) + len(fields))
    operation = b"%b%b\x0a%c%b%b" % (tag, length, len(revision), revision, fields)
    return head + b"\x1a" + varint(len(operation)) + operation

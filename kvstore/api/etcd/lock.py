"""etcd's Lock service. lock_queue.py does the waiting."""

from __future__ import annotations

from kvstore.api.etcd import errors
from kvstore.api.etcd import messages as pb
from kvstore.api.etcd.batcher import Batcher
from kvstore.api.etcd.convert import key_range
from kvstore.api.etcd.lock_queue import LockQueue, unary
from kvstore.api.etcd.rpc import Call, Message, Method
from kvstore.operations.etcd import NestedTxn, Remove


def methods(batcher: Batcher) -> list[Method]:
    return [
        Method("/v3lockpb.Lock/Lock", ("lock/lock",), pb.LockRequest, unary(_lock, batcher)),
        Method("/v3lockpb.Lock/Unlock", ("lock/unlock",), pb.UnlockRequest, unary(_unlock, batcher)),
    ]


async def _lock(batcher: Batcher, call: Call, request: Message) -> Message:
    ticket, revision = await LockQueue(batcher, call, request.name).acquire(request.lease)
    return pb.LockResponse(header=call.header(revision), key=ticket.key)


async def _unlock(batcher: Batcher, call: Call, request: Message) -> Message:
    if not request.key:
        raise errors.EMPTY_KEY()
    done = await batcher.write(call, NestedTxn(0, [], [Remove(*key_range(request.key, b""))]))
    return pb.UnlockResponse(header=call.header(done.revision))

"""Takes, renews and releases snapshots.

A snapshot first pins the history of every shard, and then finds its moment with a round of locks (shard_range.py).

Locks do not stop the grant or end of a lease. A cut therefore has each shard's revision at the unlocking, where its
keys are still the same: then no key in the cut can have a lease that was granted after it.

Invariant: nothing is locked until the snapshot is admitted like a commit and every shard has responded.
"""

import asyncio

from kvstore.base.errors import Invalid, KVError, TooLarge
from kvstore.base.limits import POSITION_PIECES_MAX
from kvstore.base.position import Position
from kvstore.base.resume_token import origin_of
from kvstore.operations import Result
from kvstore.operations.snapshots import (
    PIN_ID_BYTES,
    ChangePin,
    CheckCut,
    KeepHistory,
    PinCut,
    PinHistory,
    ReadPin,
    RenewSnapshot,
    SnapshotTaken,
    SnapshotToken,
    TakeCut,
    TakeSnapshot,
)
from kvstore.server.service.authenticator import Caller
from kvstore.server.service.commit.admission import SHARD_COST, CommitAdmission
from kvstore.server.service.handlers import HandlerCall
from kvstore.server.service.shard_range import ShardRange, Step
from kvstore.server.service.shards import Shards
from kvstore.server.state.pins import new_id


class Snapshots:
    def __init__(self, shards: Shards, admission: CommitAdmission, cluster: str) -> None:
        self._shards = shards
        self._admission = admission
        self._cluster = cluster

    async def take(self, call: HandlerCall, request: TakeSnapshot) -> SnapshotTaken:
        deadline = asyncio.get_running_loop().time() + call.timeout_ms / 1_000
        keys = ShardRange(self._shards, call.keyspace, request.start, request.end)
        pin, kind = self._pin_id(call.caller), ChangePin
        if type(request) is TakeCut:
            kind = PinCut
        elif type(request) is KeepHistory:
            kind = PinHistory

        def create(start: bytes, end: bytes) -> ChangePin:
            return kind(0, start, end, request.ttl_ms, pin, True)

        async with self._admission.admit(call, SHARD_COST * keys.count_shards()):
            try:
                if kind is PinHistory:  # it stands for no moment, so it locks nothing
                    await keys.apply(create, deadline)
                    position = Position([(request.start, 0)], request.end)
                else:
                    position = await keys.take(create, deadline)
                if len(position) > POSITION_PIECES_MAX:
                    raise TooLarge(f"a snapshot can cover at most {POSITION_PIECES_MAX} shards")
            except KVError:
                keys.clean_up(lambda start, end: ChangePin(0, start, end, 0, pin))
                raise
        self._shards.environment.metrics.read_snapshots += 1
        return SnapshotTaken(SnapshotToken(pin, origin_of(self._cluster, call.keyspace), position).encode())

    def _pin_id(self, caller: Caller) -> bytes:
        """A caller is its credential, or without one its address."""
        environment = self._shards.environment
        who = f"name {caller.name}" if caller.name else f"address {caller.address}"
        connection = f"{caller.address} {caller.port} {environment.node}"
        return new_id(who, connection, environment.rng.randbytes(PIN_ID_BYTES))

    async def renew(self, call: HandlerCall, request: RenewSnapshot) -> int:
        token = self._token(call, request)
        await self._apply(call, request, lambda start, end: ChangePin(0, start, end, request.ttl_ms, token.pin))
        return request.ttl_ms

    async def check(self, call: HandlerCall, request: CheckCut) -> int:
        """It only reads, so hibernating shards stay asleep. A merge may count as a change."""
        token = self._token(call, request)
        revisions = await self._apply(call, request, lambda start, end: ReadPin(0, start, end, 0, token.pin))
        starts = sorted(revisions)
        for start, end in zip(starts, [*starts[1:], request.end], strict=True):
            if any(revision != revisions[start] for _, _, revision in token.position.within(start, end)):
                return 1
        return 0

    def _token(self, call: HandlerCall, request: RenewSnapshot) -> SnapshotToken:
        token = SnapshotToken.decode(request.token, origin_of(self._cluster, call.keyspace))
        if (token.position.start, token.position.end) != (request.start, request.end):  # which the gate has checked
            raise Invalid("the snapshot has another key range")
        return token

    async def _apply(self, call: HandlerCall, request: RenewSnapshot, step: Step) -> dict[bytes, Result]:
        deadline = asyncio.get_running_loop().time() + call.timeout_ms / 1_000
        return await ShardRange(self._shards, call.keyspace, request.start, request.end).apply(step, deadline)

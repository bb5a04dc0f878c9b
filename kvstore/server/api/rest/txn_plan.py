"""Plans the writes of a transaction's actions, for one attempt, with the logic that the library's transactions use.

Invariant: the commit validates every key on which a plan depends.
Invariant: each action's result follows from the last operations of the plan, whose number and order are the same in
           every attempt. So it can be read from the stored result of any attempt.
"""

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple, Protocol

from kvstore.base.errors import TooLarge
from kvstore.base.limits import MIB
from kvstore.operations import Condition, Delete, DeleteRange, Found, Get, Put, Result, TxnOperation
from kvstore.operations.workspace import Workspace
from kvstore.queues.control import NewMessage, QueueControl, id_in
from kvstore.queues.messages import Message, claim_lost
from kvstore.runs import control, inputs, records
from kvstore.runs.keys import RunKeys
from kvstore.runs.transitions import Transition
from kvstore.server.api.rest.queue_store import QueueStore

# A small request could name a thousand runs with large inputs, and a plan keeps what it reads.
READ_BYTES_MAX = 16 * MIB


class Plan:
    """Satisfies `runs.store.Attempt`."""

    def __init__(self, store: QueueStore, anchor: bytes, now: int) -> None:
        self.now = now
        self.workspace = Workspace()
        self.notes: list[Transition] = []  # to commit if the request fails with the error that ended this plan
        self._store = store
        self._read_bytes = 0
        self._nothing = Get(0, anchor)
        self._last: list[TxnOperation] = []

    async def fetch(self, keys: Iterable[bytes]) -> None:
        if missing := list(filter(self.workspace.needs, keys)):
            for key, record in zip(missing, await self._store.get_records(missing), strict=True):
                self.workspace.learn(key, record)
                self._read_bytes += 0 if record is None else len(record.value)
            if self._read_bytes > READ_BYTES_MAX:
                raise TooLarge(f"the transaction must read more than {READ_BYTES_MAX} bytes of its runs; divide it")
        await asyncio.sleep(0)  # a local read may finish without yielding

    def read(self, key: bytes) -> Found | None:
        assert not self.workspace.needs(key), "a key must be fetched before it is read"
        return self.workspace.read(key)

    async def get(self, key: bytes) -> bytes | None:
        await self.fetch([key])
        return None if (found := self.read(key)) is None else found.value

    def tally(self, key: bytes) -> tuple[int, int]:
        return self.workspace.tally(key)

    def write(self, operations: Sequence[TxnOperation], counted: bytes, limit: int) -> None:
        self.workspace.count(counted, limit, room=len(operations))
        self.apply(operations)

    async def commit_apart(self, conditions: list[Condition], then: list[TxnOperation]) -> None:
        """Deferred, because the caller's conditions have not been checked yet."""
        self.notes.append(Transition(conditions, then))

    def apply(self, operations: Iterable[TxnOperation]) -> None:
        for one in operations:
            if isinstance(one, DeleteRange):
                self.workspace.delete_range(one.start, one.end)
            else:
                assert isinstance(one, Put | Delete)
                self.workspace.write(one)

    def report(self, created: bytes | None, *reads: TxnOperation) -> None:
        """End with the write of the key `created`, whose result is a number, or else a read of nothing, and `reads`."""
        self._last += [self._nothing if created is None else Put(0, created, b""), *reads]

    def operations(self) -> list[TxnOperation]:
        moved = {one.key: one for one in self._last if isinstance(one, Put)}
        others = []
        for one in self.workspace.operations():
            if isinstance(one, Put) and one.key in moved:
                moved[one.key] = one
            else:
                others.append(one)
        return [*others, *(moved[one.key] if isinstance(one, Put) else one for one in self._last)]


class Step(Protocol):
    """An action, with everything that stays the same between attempts."""

    @property
    def anchor(self) -> bytes:
        """A key that never exists, in a shard that the action writes. It is the same for each retry of a request."""

    @property
    def reported(self) -> int:
        """How many operations `plan` reports, and how many results `result` takes."""

    async def plan(self, plan: Plan) -> None: ...

    def result(self, results: Iterator[Result]) -> dict[str, Any]: ...


class Enqueue(NamedTuple):
    new: NewMessage
    reported: int = 2

    @property
    def anchor(self) -> bytes:
        return self.new.body.key.removesuffix(self.new.id.encode())

    async def plan(self, plan: Plan) -> None:
        new = self.new
        if created := new.marker is None or await plan.get(new.marker.key) is None:
            plan.apply(new.puts)
        plan.report(new.body.key if created else None, new.lookup)

    def result(self, results: Iterator[Result]) -> dict[str, Any]:
        created = next(results) is not None
        return {"id": id_in(next(results)), "created": created}


class Ack(NamedTuple):
    queue: QueueControl
    message: Message
    reported: int = 0

    @property
    def anchor(self) -> bytes:
        return self.queue.partition_of(self.message).bodies

    async def plan(self, plan: Plan) -> None:
        if (due_key := await plan.get(self.message.key)) is None:
            raise claim_lost(self.message)
        plan.apply([Delete(0, due_key), *self.queue.ack_deletes(self.message)])

    def result(self, results: Iterator[Result]) -> dict[str, Any]:
        return {"id": self.message.id}


class Signal(NamedTuple):
    run_id: str
    message: records.Message
    may_repeat: bool
    created_at: int | None
    reported: int = 1

    @property
    def anchor(self) -> bytes:
        return RunKeys(self.run_id).prefix

    async def plan(self, plan: Plan) -> None:
        created = await control.signal_in(
            plan, self.run_id, self.message, may_repeat=self.may_repeat, created_at=self.created_at
        )
        plan.report(RunKeys(self.run_id).signal(self.message.id) if created else None)

    def result(self, results: Iterator[Result]) -> dict[str, Any]:
        return {"id": self.run_id, "signal_id": self.message.id, "created": next(results) is not None}


class Start(NamedTuple):
    run: records.Run
    arguments: bytes
    reuse_id: bool
    reported: int = 2

    @property
    def anchor(self) -> bytes:
        return RunKeys(self.run.id).prefix

    async def plan(self, plan: Plan) -> None:
        keys = inputs.keys_to_read(self.run.id)
        record = await plan.get(keys[0])
        _, writes = control.start_writes(record, lambda: self.run, self.arguments, reuse_id=self.reuse_id)
        if not writes:
            if self.reuse_id:
                control.check_not_cancelled(self.run.id, await plan.get(RunKeys(self.run.id).cancel))
            stored = [await plan.get(key) for key in keys]
            inputs.check_repeat(self.run, self.arguments, stored, inputs.differ_without_hints)
        plan.apply(writes)
        plan.report(RunKeys(self.run.id).input if writes else None, Get(0, keys[0]))

    def result(self, results: Iterator[Result]) -> dict[str, Any]:
        created, record = next(results) is not None, next(results)
        assert isinstance(record, Found)
        return {"id": self.run.id, "created": created, "run": str(records.decode(records.Run, record.value).created_at)}

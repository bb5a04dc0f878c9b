"""What a library uses to add its own reads and writes to one attempt of a transaction.

Invariant: a key that was only fetched is not validated by the commit. One that was read is.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import cached_property

from kvstore.client.features.conditional import send
from kvstore.client.transact import TransactCall
from kvstore.operations import Condition, Delete, Found, Put, Txn, TxnOperation
from kvstore.operations.workspace import Workspace


class Joined:
    """Runs on the client's event loop, also for a blocking transaction. Satisfies `runs.store.Attempt`."""

    def __init__(self, call: TransactCall, active: Callable[[], Workspace]) -> None:
        self._call = call
        self._active = active

    @cached_property
    def now(self) -> int:
        return int(self._call.submitter.runtime.store_time() * 1000)

    async def fetch(self, keys: Iterable[bytes]) -> None:
        if missing := list(filter(self._active().needs, keys)):
            for key, record in zip(missing, await self._call.fetch(missing), strict=True):
                self._active().learn(key, record)

    def read(self, key: bytes) -> Found | None:
        workspace = self._active()
        assert not workspace.needs(key), "a key must be fetched before it is read"
        return workspace.read(key)

    def tally(self, key: bytes) -> tuple[int, int]:
        return self._active().tally(key)

    def write(self, operations: Sequence[TxnOperation], counted: bytes, limit: int) -> None:
        workspace = self._active()
        workspace.count(counted, limit, room=len(operations))
        for one in operations:
            assert isinstance(one, Put | Delete)
            workspace.write(one)

    async def commit_apart(self, conditions: list[Condition], then: list[TxnOperation]) -> None:
        await send(self._call.submitter, Txn(0, conditions, then), self._call._time_left())

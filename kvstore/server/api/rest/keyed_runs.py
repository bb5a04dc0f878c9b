"""Applies a run's start, signal, cancellation or fork once for each Idempotency-Key, even if the run is deleted.

Such a request reads, and then tries transactions until one commits. Those whose first condition is on the run are sent
to its shard in the key's session, numbered from 1. A retry first recalls their results, and continues after them.

Invariant: an attempt uses a number only after it has seen all lower ones fail, so at most one transaction commits.
Invariant: a stored result may be that of another attempt's transaction, so only its success is used, and the record
           that a start has read back.
"""

from collections.abc import Awaitable, Callable, Iterable

from kvstore.base.errors import DiskFull, SessionExpired, TooLarge
from kvstore.operations import Condition, Found, Get, Put, Txn, TxnDone, TxnOperation, first_key
from kvstore.operations.two_phase import Committed
from kvstore.runs.errors import RunNotFound
from kvstore.runs.keys import RunKeys
from kvstore.runs.records import Run, decode
from kvstore.server.api.rest.run_store import RunStore

_REQUEST = Txn(0, [], [])  # one fingerprint for all: the first request wins, even if the payload differs


class _AlreadyApplied(Exception):
    """A transaction would commit, although an earlier attempt's has."""


class KeyedRunStore(RunStore):
    """Until `once` is called, it is a plain RunStore."""

    _session = b""
    _prefix = b""
    _writes = b""
    _read_back = b""  # a key that each numbered transaction reads last
    _record: Found | None = None  # its value, from the transaction that committed
    _seq = 1
    _applied = False
    _dropped: SessionExpired | None = None  # the earlier attempt's result is gone, so it may have committed

    async def once(
        self,
        session: bytes,
        run_id: str,
        perform: Callable[[], Awaitable[bool]],
        *,
        repeated: bool,
        writes: bytes = b"",
    ) -> bool:
        """The result of `perform`, which is True if it commits. After an earlier commit, the result is `repeated`.

        With `repeated` False, `perform` still runs, without writing, since it may have a conflict to report.
        With `writes`, only a transaction that stores a key with this prefix counts. Others note that a run has refused
        a signal, or delete a run that is too large to be replaced at once.
        """
        if not session:
            return await perform()
        self._session, self._prefix, self._writes = session, RunKeys(run_id).prefix, writes
        await self._recall()
        try:
            if not (self._applied and repeated):
                return await perform()
        except _AlreadyApplied, RunNotFound:
            if not self._applied:
                raise
        if self._dropped is not None:
            raise self._dropped
        return repeated

    async def start_once(
        self, session: bytes, run_id: str, start: Callable[[], Awaitable[tuple[Run, bool]]]
    ) -> tuple[int, bool]:
        """The run's time of creation, and whether it is new. A retry names the run that the first attempt created.

        The time is 0, which matches no run, if that run is gone and a node before release 0.7.0 started it.
        """
        keys, created_at = RunKeys(run_id), 0

        async def perform() -> bool:
            nonlocal created_at
            run, new = await start()
            created_at = run.created_at
            return new

        self._read_back = keys.record
        created = await self.once(session, run_id, perform, repeated=False, writes=keys.input)
        return decode(Run, self._record.value).created_at if self._record else created_at, created

    def _note_commit(self, done: TxnDone) -> None:
        if self._read_back and done.results and isinstance(last := done.results[-1], Found):
            self._record = last

    async def _recall(self) -> None:
        while not self._applied:
            try:
                stored = await self._service.recall(
                    self._keyspace, self._seq, self._prefix, timeout_ms=self._left_ms(), session=self._session,
                    request=_REQUEST,
                )  # fmt: skip
            except SessionExpired as error:
                self._applied, self._dropped = True, error
                return
            if stored is None:
                return
            done = stored.result if isinstance(stored, Committed) else stored
            if isinstance(done, TxnDone) and done.failed is None:
                self._applied = True
                self._note_commit(done)
            self._seq += 1

    async def txn(
        self, conditions: Iterable[Condition], then: Iterable[TxnOperation], otherwise: Iterable[TxnOperation], /
    ) -> TxnDone:
        conditions, then, otherwise = list(conditions), list(then), list(otherwise)
        counts = not self._writes or any(type(one) is Put and one.key.startswith(self._writes) for one in then)
        if not (self._session and conditions and then and counts):
            return await super().txn(conditions, then, otherwise)
        if not (self._applied or first_key(conditions[0]).startswith(self._prefix)):
            return await super().txn(conditions, then, otherwise)  # a large fork is first stored under its own id
        while True:
            full: DiskFull | None = None
            if not self._applied:
                route, reads = Get(0, self._prefix), [Get(0, self._read_back)] if self._read_back else []
                txn = Txn(self._seq, conditions, [route, *then, *reads], results=bool(reads))
                try:
                    done = await self._commit(txn, self._session, _REQUEST)
                except DiskFull as error:  # if a condition fails, the request needs no room
                    full = error
                except TooLarge:  # which uses up the number only if the shard has stored it
                    await self._recall()
                    if not self._applied:
                        raise
                else:
                    self._seq += 1
                    if done.failed is None:
                        self._note_commit(done)
                        return done
            if (done := await super().txn(conditions, [], otherwise)).failed is not None:
                return done
            if self._applied or full is not None:
                raise full or _AlreadyApplied

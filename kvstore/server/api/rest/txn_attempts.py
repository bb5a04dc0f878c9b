"""Commits a transaction that has actions, and plans it again whenever a key on which its plan depends has changed.

An attempt's conditions are the caller's, and then the plan's. Its operations are a read of the anchor, which routes it,
the caller's operations on keys, and the plan's. With an Idempotency-Key, attempts are numbered in the key's session.

Invariant: an attempt uses a number only after all lower ones have failed on their plans, so at most one decides.
Invariant: a failed condition of the caller takes precedence over an action's error, and is stored like a commit.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress

from kvstore.base.errors import Invalid, KVError, Retry, SessionExpired
from kvstore.base.limits import Limits
from kvstore.operations import Compare, Condition, Get, Txn, TxnDone, TxnOperation, check_txn
from kvstore.operations.two_phase import Committed
from kvstore.server.api.rest.queue_store import QueueStore
from kvstore.server.api.rest.txn_plan import Plan, Step


class Attempts:
    """`keyed` is `store` in the request's session. Their deadline bounds the attempts."""

    def __init__(self, store: QueueStore, keyed: QueueStore, txn: Txn, steps: Sequence[Step], limits: Limits) -> None:
        self._store = store
        self._keyed = keyed
        self._txn = txn
        self._steps = steps
        self._limits = limits
        self._anchor = Get(0, steps[0].anchor)
        self._never = Compare(self._anchor.key, "version", "<", 0)

    async def commit(self, now: Callable[[], int]) -> TxnDone:
        """After a commit, the results are those of the caller's operations, and then those that the steps report."""
        while (done := await self._attempt(Plan(self._store, self._anchor.key, now()))) is None:
            if (done := await self._recall()) is not None:
                break
        if done.failed is not None:
            return done
        reported = done.results[len(done.results) - sum(step.reported for step in self._steps) :]
        return TxnDone(None, [*done.results[1 : 1 + len(self._txn.then)], *reported])

    async def _attempt(self, plan: Plan) -> TxnDone | None:
        """None if the plan was out of date."""
        try:
            for step in self._steps:
                await step.plan(plan)
            check_txn(txn := self._with(plan.workspace.conditions(), plan.operations()), self._limits)
        except KVError as error:
            if error.info.retry != Retry.NEVER:
                raise
            return await self._recall() or await self._refuse(plan, error)
        return done if self._decides(done := await self._try(txn)) else None

    async def _refuse(self, plan: Plan, error: KVError) -> TxnDone | None:
        """Raises the error if the caller's conditions hold, and the keys that led to it are unchanged."""
        txn = self._with([*plan.workspace.conditions(), self._never], [])
        if self._decides(done := await self._try(txn)):
            return done
        if done.failed != len(txn.conditions) - 1:
            return None
        for note in plan.notes:
            with suppress(KVError):  # the next sender tries again
                await self._store.txn(*note)
        raise error

    async def _try(self, txn: Txn) -> TxnDone:
        try:
            return await self._send(txn)
        except Invalid, SessionExpired:  # an earlier commit across shards cannot give its result to another plan
            if (stored := await self._recall()) is None:
                raise
            return stored

    async def _recall(self) -> TxnDone | None:
        """The result of an earlier request with this key, if it was decided. Passes over the other attempts."""
        while (stored := await self._keyed.recall(self._anchor.key)) is not None:
            done = stored.result if isinstance(stored, Committed) else stored
            assert isinstance(done, TxnDone), f"a transaction stored {type(done).__name__}"
            if self._decides(done):
                return await self._complete(done) if isinstance(stored, Committed) else done
            self._keyed.pass_over()
        return None

    async def _complete(self, stored: TxnDone) -> TxnDone:
        """A commit across shards gives its revisions to a transaction of the same length, which itself cannot apply."""
        padding = len(stored.results) - 1 - len(self._txn.then) if stored.failed is None else 0
        done = await self._send(self._with([self._never], [self._anchor] * padding))
        if done.failed != stored.failed:
            raise SessionExpired("the transaction's result is no longer stored", definite=False)
        return done

    def _with(self, conditions: list[Condition], then: list[TxnOperation]) -> Txn:
        txn = self._txn
        return Txn(0, [*txn.conditions, *conditions], [self._anchor, *txn.then, *then], txn.otherwise)

    async def _send(self, txn: Txn) -> TxnDone:
        return await self._keyed.txn(txn.conditions, txn.then, txn.otherwise)

    def _decides(self, done: TxnDone) -> bool:
        return done.failed is None or done.failed < len(self._txn.conditions)

"""One call of `transact`: its deadline, its requests to the store, and the decision to run the function again.

Invariant: the function runs again only if its commit was not sent or has definitely failed.
Invariant: neither a result nor an exception that the function computed from stale reads reaches the caller.
"""

import asyncio
import random
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from kvstore.base.errors import Conflict, Invalid, KVError, Locked, Overloaded, Unavailable
from kvstore.client.answers import unexpected
from kvstore.client.dispatch.dispatcher import Dispatcher
from kvstore.client.dispatch.submitter import Submitter
from kvstore.client.features import ranges
from kvstore.client.features.conditional import send
from kvstore.client.features.shared_turn import SharedTurn
from kvstore.client.fence import Fence, checked_fence
from kvstore.client.retry import lock_wait_seconds
from kvstore.operations import Add, Compare, Found, Page, Scan, Txn, TxnDone
from kvstore.operations.batches import fenced
from kvstore.operations.turns import Turn
from kvstore.operations.workspace import Workspace
from kvstore.wire.stream import LINEARIZABLE

ATTEMPT_SECONDS_MIN = 0.001
PAUSE_SECONDS_MAX = 2.0
PAUSE_GROWTH = 4.0
LONG_PAUSE_SECONDS = 0.5  # a shard holds the increments of a counter back for at most twice as long
WAIT_SECONDS_MAX = 3_600.0
CONNECT_POLL_SECONDS = 0.01  # for another client, which may run on another event loop
PATIENCE = 0.85  # the share of the time left that a call waits for its turn


class Contention(Conflict):
    """Other writers invalidated a transaction's reads until its time ran out. Nothing was written."""


class TransactionTooSlow(Unavailable):
    """A transaction's time ran out between its requests, without a conflict. Nothing was written."""


def pause_seconds(conflicts: int, attempt: float, elapsed: float, timeout: float, rng: random.Random) -> float:
    """The pause after a conflict. `attempt` is how long the failed attempt took.

    Pauses first grow, which thins out the competition. They shrink again towards the deadline: with exponential
    backoff alone, the callers that have waited longest would try least often, and starve.
    """
    grown = max(attempt, ATTEMPT_SECONDS_MIN) * PAUSE_GROWTH ** min(conflicts, 10)
    ceiling = timeout / 2 * max(1 - elapsed / timeout, 0.0) ** 3
    return rng.uniform(0.5, 1.0) * max(min(grown, ceiling, PAUSE_SECONDS_MAX), ATTEMPT_SECONDS_MIN)


def _is_same_keyspace(own: Dispatcher, other: Dispatcher) -> bool:
    """False while either client has yet to learn its routes. Raises Invalid if the keyspaces differ."""
    if own is other:
        return True
    if (name := own.origin.keyspace) != other.origin.keyspace:
        raise Invalid(f"the transaction belongs to keyspace {name!r}, not to {other.origin.keyspace!r}")
    if own.routes.keyspace is None or other.routes.keyspace is None:
        return False
    if (own.cluster, own.routes.keyspace) != (other.cluster, other.routes.keyspace):
        raise Invalid(f"the transaction belongs to another cluster, or to another keyspace named {name!r}")
    return True


class TransactCall:
    """Created on any thread. Its coroutines run on the client's event loop."""

    def __init__(
        self, submitter: Submitter, fence: Fence | None, timeout: float | None, *, wait_applied: bool = True
    ) -> None:
        self.submitter = submitter
        self._wait_applied = bool(wait_applied)
        self._fence = checked_fence(fence)
        self._timeout = submitter.seconds(timeout)
        self._began = self._attempt_began = submitter.loop.time()
        self._age = 0
        self._conflicts = 0
        self._started = False
        self._obstacle = ""  # why the latest attempt did not commit
        self._turn: Turn | None = None
        self._shared = SharedTurn(submitter, self._began, self._began + PATIENCE * self._timeout)
        self._error: KVError | None = None  # the latest error of a read
        self._unverified: tuple[Dispatcher, ...] = ()  # clients that must turn out to have this one's keyspace

    def require_keyspace(self, other: Dispatcher) -> None:
        """Raises Invalid if another client has another keyspace. If that is not known yet, the commit does."""
        if other not in self._unverified and not _is_same_keyspace(self.submitter.dispatcher, other):
            self._unverified += (other,)

    async def _verify_keyspaces(self) -> None:
        own = self.submitter.dispatcher
        if own.routes.keyspace is None:
            await own.fresh_routes(self._time_left())
        while not all(_is_same_keyspace(own, other) for other in self._unverified):
            if self._time_left() < 2 * CONNECT_POLL_SECONDS or own.closed:
                raise Unavailable("the client of a queue or run in this transaction has not reached its keyspace")
            await asyncio.sleep(CONNECT_POLL_SECONDS)
        self._unverified = ()

    async def fetch(self, keys: list[bytes]) -> list[Found | None]:
        submitter = self.submitter
        with self._reading():
            await self._start()
            results = await submitter.many((submitter.get(key, self._time_left()), 64) for key in keys)
            for result in results:
                if result is not None and type(result) is not Found:
                    raise result if isinstance(result, KVError) else unexpected(result)
        return results

    async def fetch_page(self, scan: Scan) -> Page:
        with self._reading():
            await self._start()
            page: Page = await ranges.step(self.submitter, scan, LINEARIZABLE, self._time_left())
        return page

    async def _start(self) -> None:
        """Before the first read, wait while earlier calls' commits do. Reads made now would be stale or wasted."""
        if self._started:
            return
        self._started = True
        starts = self.submitter.starts
        if starts.must_wait and not await starts.wait(self._time_left()):
            raise Overloaded("not started: the commits of this client's earlier transactions are waiting for capacity")

    async def finish(self, workspace: Workspace, raised: Exception | None = None) -> bool:
        """Commit, or only validate the reads if the function raised. Returns False, after a pause, to try again."""
        finished = True
        try:
            finished = await self._finish(workspace, raised)
        finally:
            if finished:
                self._shared.release()
                self._error = None  # its traceback refers to this call, and collecting many such cycles stalls the loop
        return finished

    async def _finish(self, workspace: Workspace, raised: Exception | None) -> bool:
        queued = False
        try:
            if self._unverified and raised is None:
                await self._verify_keyspaces()
            queued = raised is None and await self._wait_for_turn(workspace)
            if not queued and await self._commit(workspace, raised):
                return True
        finally:
            if self._turn is not None and not queued:
                self.submitter.turns.release(self._turn)
                self._turn = None
        if not queued:
            await self._pause(workspace.updated())
        if self.submitter.dispatcher.closed:
            raise Unavailable("the client was closed")
        self._attempt_began = self.submitter.loop.time()
        return False

    async def _wait_for_turn(self, workspace: Workspace) -> bool:
        """Returns whether other updates went first. The next attempt then rereads their keys, and does not wait."""
        if self._shared.held or self._turn is not None or not (keys := workspace.updated()):
            return False
        waited = await self._wait_in_client(keys)
        if not self.submitter.contended.isdisjoint(keys) and await self._shared.take(keys):
            self._obstacle = "other transactions update the same keys"
            return True
        return waited

    async def _wait_in_client(self, keys: set[bytes]) -> bool:
        turn = self._turn = self.submitter.turns.request(keys, self._began)
        if turn.granted.done():
            return False
        self._obstacle = "other transactions of this client update the same keys"
        await asyncio.wait([turn.granted], timeout=min(self._time_left() * PATIENCE, WAIT_SECONDS_MAX))
        return True

    async def _commit(self, workspace: Workspace, raised: Exception | None) -> bool:
        if isinstance(raised, KVError) and (raised is self._error or not raised.definite):
            return True
        txn = fenced(Txn(0, [*workspace.conditions()], workspace.operations() if raised is None else []), self._fence)
        if not txn.conditions and not txn.then:
            return True
        txn.age, txn.results = self._age, self._wait_applied
        try:
            try:
                done = await send(self.submitter, txn, self._time_left(), began=self._began)
            except Locked as error:
                if Add not in map(type, txn.then):
                    raise
                self._obstacle = error.message
                done = await self._resend(txn)
        except Locked as error:  # definite: after a lost attempt, the dispatcher raises Timeout instead
            self._obstacle = error.message
            return False
        except Overloaded:
            self.submitter.starts.hold_back()
            raise
        finally:
            self._age = txn.age
        self.submitter.starts.on_commit_answered()
        if done.failed is None:
            return True
        if self._fence is not None and done.failed == 0:
            raise self._fence.lost()
        stale = txn.conditions[done.failed]
        place = repr(stale.key) if isinstance(stale, Compare) else f"the range [{stale.start!r}, {stale.end!r})"
        self._obstacle = f"other writers changed what it read, most recently {place}"
        return False

    async def _resend(self, txn: Txn) -> TxnDone:
        """Increments are turned away while a counter is being read, which invalidates nothing. So the same commit is
        tried again, and soon: after growing pauses, it would lose to every new one. Raises Locked near the deadline."""
        submitter, attempts = self.submitter, 1
        while submitter.loop.time() < self._began + PATIENCE * self._timeout:
            await asyncio.sleep(lock_wait_seconds(attempts, submitter.runtime.rng))
            with suppress(Locked):
                return await send(submitter, txn, self._time_left(), began=self._began)
            attempts += 1
        raise Locked

    async def _pause(self, keys: set[bytes]) -> None:
        self._conflicts += 1
        if not self._age:  # as after a commit within one shard, which needs it to pause a busy counter for the retry
            now = self.submitter.runtime.store_time()
            self._age = max(1, int((now - (self.submitter.loop.time() - self._began)) * 1_000))
        attempt = self.submitter.loop.time() - self._attempt_began
        await self._shared.take(keys)
        elapsed = self.submitter.loop.time() - self._began
        rng = self.submitter.runtime.rng
        pause = 0.0 if self._shared.held else pause_seconds(self._conflicts, attempt, elapsed, self._timeout, rng)
        if pause > LONG_PAUSE_SECONDS and self._conflicts % 2:
            pause = 0.0  # if a busy counter was the cause, it now stands still, but not until after the pause
        # A commit that is in flight at the deadline has an unknown outcome, so stop while failure is certain.
        if elapsed + pause + min(2 * attempt, self._timeout / 5) >= self._timeout:
            raise self._timed_out()
        await asyncio.sleep(pause)

    @contextmanager
    def _reading(self) -> Iterator[None]:
        """Report contention if that is what left the read too little time."""
        last_moment = self._began + self._timeout - self.submitter.loop.time() < self._timeout / 5
        try:
            yield
        except KVError as error:
            if isinstance(error, Locked):
                self._obstacle = error.message
            elif not (isinstance(error, Unavailable) and self._obstacle and last_moment):
                self._error = error
                raise
            self._error = self._timed_out()
            raise self._error from error

    def _time_left(self) -> float:
        if (left := self._began + self._timeout - self.submitter.loop.time()) <= 0:
            raise self._timed_out()
        return left

    def _timed_out(self) -> KVError:
        text = f"the transaction did not commit within {self._timeout:g} s"
        if self._obstacle:
            return Contention(f"{text}: {self._obstacle}")
        return TransactionTooSlow(f"{text}: shorten it, or pass a longer timeout=")

"""What an open client owns: its dispatcher, background tasks and connections, bound to one process and one event loop.

Each further keyspace has a sibling runtime, in which only the dispatcher is its own.

Invariant: a session is used only by the process that created it.
Invariant: nothing here refers to the `Client`, so a client that is dropped without `close` can be finalized.
"""

import asyncio
import copy
import itertools
import os
import random
import time
from collections.abc import Callable
from contextlib import suppress
from threading import get_ident
from weakref import WeakKeyDictionary

from kvstore.base.clock import SystemClock
from kvstore.base.errors import Unavailable
from kvstore.base.tasks import Tasks
from kvstore.client import forks
from kvstore.client.blocking.threads import thread_id
from kvstore.client.connection import Connector, WebSocketConnector
from kvstore.client.dispatch.dispatcher import Dispatcher
from kvstore.client.dispatch.session import Session
from kvstore.client.network.connections import Connections

NOT_OPEN = "the client is not open: use `async with Client(...)`"
FORKED = "the client was opened before the fork: create a new Client in this process"
OTHER_LOOP = "the client was opened on another event loop: create one Client per loop, or share a SyncClient"

_closing = Tasks()  # of clients that were garbage collected


class Runtime:
    def __init__(
        self,
        endpoints: tuple[str, ...],
        *,
        keyspace: str,
        connector: Connector,
        rng: random.Random | None,
        waiting_max: int,
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self._pid: int | None = os.getpid()
        self._thread_id = thread_id()
        self._verified: int | None = None  # the thread that has passed `checked` since the last flush
        self._connector = connector
        self.keyspace = keyspace
        self._tasks = Tasks(self._on_task_failed, self.loop)
        self.spawn = self._tasks.spawn
        self.rng = rng = rng or random.SystemRandom()
        self.connections = Connections(endpoints, connector=connector, rng=rng, loop=self.loop, spawn=self.spawn)
        self._dispatchers: WeakKeyDictionary[Dispatcher, None] = WeakKeyDictionary()  # with those of siblings, in order
        # Equal seeds must not give equal sessions on a real cluster.
        self._is_real = isinstance(connector, WebSocketConnector)
        session = Session(random.SystemRandom() if self._is_real else rng)
        self._seeds = itertools.count(int.from_bytes(session.id))  # for the sessions of simulated siblings
        self._begin(session, waiting_max, is_first=True)
        self.dispatcher.refresh()

    def sibling(self, keyspace: str) -> Runtime:
        """A runtime for another keyspace, which ends with this one. Safe on any thread."""
        other = copy.copy(self)
        other.keyspace, other._verified = keyspace, None
        # Garbage collection decides how many siblings are made, so they must not draw from a simulation's generator.
        session = Session(random.SystemRandom() if self._is_real else random.Random(next(self._seeds)))
        other._begin(session, self.dispatcher.waiting_max, is_first=False)
        return other

    def _begin(self, session: Session, waiting_max: int, *, is_first: bool) -> None:
        self.dispatcher = Dispatcher(
            self.connections,
            keyspace=self.keyspace,
            session=session,
            rng=self.rng,
            loop=self.loop,
            waiting_max=waiting_max,
            is_first=is_first,
        )
        self._dispatchers[self.dispatcher] = None
        if self.connections.closed:  # by another thread, meanwhile
            self.dispatcher.closed = True
        forks.register(self)

    def boot_time(self) -> float:
        """Seconds, including the time that the machine was suspended. A simulation has only its loop's time."""
        return SystemClock().boot_ms() / 1000 if self._is_real else self.loop.time()

    def store_time(self) -> float:
        """The lower median of the nodes' reported clocks, preferring connected nodes. Safe on any thread."""
        known = [(link.clock.offset, link.is_open) for link in self.dispatcher.nodes if link.clock.offset is not None]
        if known:
            offsets = sorted([offset for offset, is_open in known if is_open] or [offset for offset, _ in known])
            return self.loop.time() + offsets[(len(offsets) - 1) // 2]
        local_time: Callable[[], float] = getattr(self._connector, "time", time.time)  # simulations have their own
        return local_time()

    def require_open(self) -> None:
        """Raises RuntimeError. Safe on any thread."""
        if self._pid != os.getpid():
            raise RuntimeError(FORKED)
        if self.dispatcher.closed:
            raise RuntimeError(NOT_OPEN)

    def checked(self) -> Dispatcher:
        """The dispatcher, if the caller may use it. Raises RuntimeError.

        The full check costs two system calls, so calls that join a scheduled flush share it.
        """
        if self._verified == get_ident() and self.loop.is_running() and not self.dispatcher.closed:
            return self.dispatcher
        if self._pid != os.getpid():  # servers written in C may fork without running Python's hooks
            raise RuntimeError(FORKED)
        if self.dispatcher.closed:
            raise RuntimeError(NOT_OPEN)
        if asyncio.get_running_loop() is not self.loop:
            raise RuntimeError(OTHER_LOOP)
        if self.dispatcher.batcher.scheduled:
            self._verified = get_ident()
            self.dispatcher.batcher.before_flush = self._recheck
        return self.dispatcher

    def _recheck(self) -> None:
        """Calls that shared a check are sent only if the process is still the same."""
        self._verified = self.dispatcher.batcher.before_flush = None
        if self._pid != os.getpid():
            self.on_fork()

    async def close(self) -> None:
        if self._pid != os.getpid():
            return
        if self.loop.is_closed():
            self.connections.closed = True
            for dispatcher in self._dispatchers:
                dispatcher.closed = True
            await self._connector.close()
        elif asyncio.get_running_loop() is self.loop:
            await self._close()
        elif self.dispatcher.closed:
            return
        elif self.loop.is_running():
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self._close(), self.loop))
        else:
            raise RuntimeError(OTHER_LOOP)

    async def _close(self) -> None:
        for dispatcher in self._stop():
            dispatcher.close(Unavailable("the client was closed"))
        try:
            await self._tasks.close()
        finally:
            await self._connector.close()

    def _stop(self) -> list[Dispatcher]:
        """Close the links, and return the dispatchers that have yet to end their operations."""
        self.connections.close()
        return [dispatcher for dispatcher in self._dispatchers if not dispatcher.closed]

    def close_soon(self) -> None:
        """For a finalizer, which may run on any thread."""
        self.post(lambda: _closing.spawn(self.close()))

    def post(self, callback: Callable[[], object]) -> None:
        """Run the callback on the loop, from any thread. Does nothing once the client is closed, or after a fork."""
        if not self.dispatcher.closed and self._pid == os.getpid():
            with suppress(RuntimeError):  # the loop is closed
                self.loop.call_soon_threadsafe(callback)

    def on_fork(self) -> None:
        """If the child can run the inherited loop, end the calls in flight there: the parent completes them."""
        self._pid = self._verified = None
        thread_is_gone = self.loop.is_running() and self._thread_id != thread_id()
        if thread_is_gone or self.loop.is_closed() or self.dispatcher.closed:
            return
        for dispatcher in self._stop():
            dispatcher.abandon(Unavailable(FORKED), continued_elsewhere=True)
        self._tasks.cancel()

    def _on_task_failed(self, error: BaseException) -> None:
        """An exception in a background task is a bug in the client. No call may hang because of it."""
        self.loop.call_exception_handler({"message": "the client failed", "exception": error})
        for dispatcher in self._stop():
            dispatcher.abandon(Unavailable(f"the client failed: {error!r}"))

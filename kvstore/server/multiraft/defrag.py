"""Returns a node's unused disk space to the file system, on request and when the disk is filling or full.

A requested run flushes recent deletes, shortens the Raft logs, and rewrites both LMDB files (storage/defrag). An
automatic one rewrites the files that are mostly free. While a node copies a file, it stores nothing in it, so a long
copy ends with the node refusing writes or no longer acknowledging entries.

Invariant: there is one run at a time, and a caller that disconnects does not interrupt it.
Invariant: nodes that share a shard and reach each other take turns. A node is busy before it asks the others, so of two
           that ask at once, at least one gives way.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from kvstore.base import documents
from kvstore.base.errors import DiskFull, KVError, Unavailable
from kvstore.base.health import STALLS
from kvstore.base.limits import DEFRAG_SECONDS_MAX
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.transport.quiet_log import QuietLog
from kvstore.storage.defrag import CopyDamaged, copy_bytes, is_wasteful, require_space
from kvstore.storage.disk_watch import DiskWatch
from kvstore.storage.log.store import LmdbLogStore
from kvstore.storage.state.store import LmdbStateStore

logger = logging.getLogger(__name__)

CHECK_SECONDS = 5.0  # at most; the pause is random, so that nodes that gave way to each other do not meet again
RETRY_SECONDS = 300.0  # after an automatic run whose copy failed
REST_FACTOR = 5  # even on a full disk, the pause after an automatic run is this many times its length
GAIN_FRACTION_MIN = 0.1  # of the room that a filling disk has left
COPY_FRACTION_MAX = 0.5  # likewise
FLUSH_SECONDS_MAX = 10.0

_Store = LmdbLogStore | LmdbStateStore


class Defragmenter:
    ask_peer: Callable[[str], Awaitable[bool]]
    """`is_busy` of the node at an address. Raises KVError. The admin layer sets it before `run`."""

    def __init__(self, multiraft: MultiRaft, *, log: LmdbLogStore, state: LmdbStateStore, watch: DiskWatch) -> None:
        self._multiraft = multiraft
        self._log, self._state = log, state
        self._stores: tuple[_Store, ...] = (log, state)
        self._watch = watch
        self._quiet = QuietLog(logger)
        self._requested = asyncio.Event()
        self._next_result: asyncio.Future[documents.Defrag | KVError] = asyncio.Future()
        self._rest_until = 0.0  # the earliest automatic run
        self._due_at = dict.fromkeys(self._stores, 0.0)  # likewise for each file, unless the disk is full
        self._busy_until = 0.0

    @property
    def is_busy(self) -> bool:
        """Whether peers must wait. A copy that hangs does not hold them back for ever."""
        return self._multiraft.environment.clock.perf() < self._busy_until

    async def defragment(self) -> documents.Defrag:
        """Wait for the next run, which concurrent callers share. Raises DiskFull, Unavailable."""
        self._requested.set()
        result = await asyncio.shield(self._next_result)
        if isinstance(result, KVError):
            raise result
        return result

    async def run(self) -> None:
        """The node's background task."""
        result = self._next_result
        try:
            while True:
                try:
                    async with asyncio.timeout(CHECK_SECONDS * self._multiraft.environment.rng.uniform(0.5, 1)):
                        await self._requested.wait()
                except TimeoutError:
                    await self._run_if_due()
                    continue
                self._requested.clear()
                result, self._next_result = self._next_result, asyncio.Future()
                try:
                    result.set_result(await self._on_request())
                except KVError as error:
                    result.set_result(error)
        finally:
            for pending in (result, self._next_result):
                if not pending.done():
                    pending.set_result(Unavailable("the node is stopping"))

    async def _run_if_due(self) -> None:
        clock, full = self._multiraft.environment.clock, self._watch.full
        if clock.perf() < self._rest_until:
            return
        try:
            if stores := self._for_full_disk() if full else self._for_filling_disk():
                with self._while_busy():
                    if await self._peers_allow(full=full):
                        await self._run_automatically(stores, full=full)
        except KVError as error:
            self._quiet.warn("defrag", f"automatic defragmentation failed: {error}", now=clock.perf())
            if not isinstance(error, DiskFull):
                self._rest_until = clock.perf() + RETRY_SECONDS

    def _for_full_disk(self) -> list[_Store]:
        """Raises DiskFull. The logs that this shortens have free pages by one of the next checks."""
        self._trim_logs()
        self._log.journaled.store_now()
        stores = [store for store in self._stores if is_wasteful(store.sizes())]
        if stores:
            require_space(self._multiraft.environment.config.data, min(map(_live_bytes, stores)))
        return stores

    def _for_filling_disk(self) -> list[_Store]:
        """The copy must not fill the disk, which would refuse writes and drop history."""
        environment, room = self._multiraft.environment, self._watch.spare_bytes
        if not (environment.config.defrag_seconds and self._watch.filling) or self._state.is_copying:
            return []
        return [
            store
            for store in self._stores
            if environment.clock.perf() >= self._due_at[store]
            and is_wasteful(sizes := store.sizes())
            and sizes["reclaimable_bytes"] >= room * GAIN_FRACTION_MIN
            and copy_bytes(sizes) <= room * COPY_FRACTION_MAX
        ]

    @contextmanager
    def _while_busy(self) -> Iterator[None]:
        self._busy_until = self._multiraft.environment.clock.perf() + DEFRAG_SECONDS_MAX
        try:
            yield
        finally:
            self._busy_until = 0.0

    async def _peers_allow(self, *, full: bool) -> bool:
        """A full disk does not wait for peers that are down or stalled: it already refuses writes."""
        states = [one.state for one in self._multiraft.core.replicas.values() if one.state is not None]
        nodes = {place.node for state in states for place in state.descriptor.replicas} - {
            self._multiraft.environment.node
        }
        answers = await asyncio.gather(*map(self._ask, sorted(nodes)))
        return True not in answers and (full or None not in answers)

    async def _ask(self, node: str) -> bool | None:
        """True if the node is busy, and otherwise None if its shards cannot count on it."""
        environment = self._multiraft.environment
        if (place := environment.address_of(node)) is not None:
            with suppress(KVError):
                if await self.ask_peer(place.address):
                    return True
                vitals = environment.health.peers.get(node)
                return False if vitals is None or STALLS.isdisjoint(vitals.ailments) else None
        return None

    async def _run_automatically(self, stores: Sequence[_Store], *, full: bool) -> None:
        environment = self._multiraft.environment
        began = environment.clock.perf()
        logger.info("defragmenting, because the disk is %s", "full" if full else "filling")
        environment.metrics.automatic_defrags += 1
        done = list(stores)

        def is_wanted(store: _Store) -> bool:
            if store is self._state and self._state.is_copying and not full:  # a reader has begun since the decision
                done.remove(store)
            return store in done

        try:
            await self._rewrite(stores, only_if_wasteful=True, is_wanted=is_wanted)
        finally:
            ended = environment.clock.perf()
            self._rest_until = ended + REST_FACTOR * (ended - began)
            if not full:  # a run on a full disk may come in the middle of a delete, which then frees more
                self._due_at |= dict.fromkeys(done, ended + environment.config.defrag_seconds)

    async def _on_request(self) -> documents.Defrag:
        environment = self._multiraft.environment
        began = environment.clock.perf()
        with self._while_busy():
            await self._catch_up()
            await self._flush()
            self._trim_logs()
            released = await self._rewrite(self._stores, only_if_wasteful=False)
        return {
            "node": environment.config.name,
            "released_bytes": released,
            "file_bytes": sum(store.sizes()["file_bytes"] for store in self._stores),
            "seconds": round(environment.clock.perf() - began, 3),
        }

    async def _flush(self) -> None:
        """Deleted keys free their pages only when flushed."""
        environment = self._multiraft.environment
        environment.flush_wanted = True
        await self._until(lambda: not (environment.flush_wanted or self._multiraft.flusher.in_flight))

    async def _catch_up(self) -> None:
        """A follower may not have applied the delete or compaction that its caller has just seen succeed."""
        running = [one for one in self._multiraft.core.replicas.values() if one.state is not None and not one.failed]
        logged = {one: one.raw.last_index for one in running if one.raw.leader_id}
        await self._until(lambda: all(one.raw.applied >= index for one, index in logged.items()))

    async def _until(self, is_done: Callable[[], bool]) -> None:
        """A busy node may always be flushing, and a shard may lose its majority, hence the deadline."""
        environment = self._multiraft.environment
        deadline = environment.clock.perf() + FLUSH_SECONDS_MAX
        while not is_done():
            if environment.clock.perf() > deadline:
                return
            await asyncio.sleep(environment.config.tick_ms / 1_000)

    def _trim_logs(self) -> None:
        require_space(self._multiraft.environment.config.data, 0)  # shortening the logs writes, too
        self._multiraft.flusher.trim_logs()

    async def _rewrite(
        self,
        stores: Sequence[_Store],
        *,
        only_if_wasteful: bool,
        is_wanted: Callable[[_Store], bool] = lambda store: True,
    ) -> int:
        # Flushes wait for the copy. If it is larger than the memory tables, a leader may have to refuse writes.
        if sum(map(_live_bytes, stores)) <= self._multiraft.environment.memory.table_bytes_max:
            return await self._copy(stores, only_if_wasteful, is_wanted)
        with self._multiraft.health.without_new_leaders():  # or the placement driver would return them at once
            await self._multiraft.hand_over()
            return await self._copy(stores, only_if_wasteful, is_wanted)

    async def _copy(self, stores: Sequence[_Store], only_if_wasteful: bool, is_wanted: Callable[[_Store], bool]) -> int:
        released = 0
        errors = []
        # The smaller copy may make room for the larger one.
        for store in filter(is_wanted, sorted(stores, key=_live_bytes)):
            try:
                released += await store.defragment(only_if_wasteful=only_if_wasteful)
            except KVError as error:
                errors.append(error)
                if isinstance(error, CopyDamaged):
                    self._multiraft.repairs.on_damage()
        if released:
            logger.info("defragmentation returned %d bytes to the file system", released)
            self._watch.on_space_released()
        if errors:
            raise errors[0]
        return released


def _live_bytes(store: _Store) -> int:
    return copy_bytes(store.sizes())

"""The conformance suite's two backends behind one interface: open the stores, crash, and reopen them.

An LMDB crash is simulated with a copy of the environments at the last committed transaction. The next stores open the
copy, whatever the writer threads still do to the old files.
"""

import asyncio
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

from jepsen.memory.environment import MemoryEnvironment
from jepsen.memory.stores import SETTLED_AT_ONCE, MemoryDisk, MemoryLogStore, MemoryStateStore
from kvstore.base.limits import MIB
from kvstore.storage.inventory.blocks import END, LOG_LAYOUT, STATE_LAYOUT, Layout
from kvstore.storage.inventory.reader import Reader
from kvstore.storage.inventory.writer import Writer, open_inventory
from kvstore.storage.log.store import EnvLogStore, LmdbLogStore
from kvstore.storage.protocol import LogStore, ShardImage, StateStore
from kvstore.storage.state.store import EnvStateStore, LmdbStateStore
from raft.types import Entry, EntryKind

MAP_BYTES = 64 * MIB


class Backend:
    """One disk. `fatal` collects the stores' fatal errors."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.fatal: list[BaseException] = []

    def log(self, **options: Any) -> EnvLogStore:
        raise NotImplementedError

    def state(self) -> EnvStateStore:
        raise NotImplementedError

    def crash(self, rng: random.Random | None = None) -> None:
        """Kill the open stores, keeping synced data. With `rng`, some unsynced writes may survive too."""
        raise NotImplementedError

    def close(self) -> None:
        """Close the open stores."""
        raise NotImplementedError


class MemoryBackend(Backend):
    def __init__(self, loop: asyncio.AbstractEventLoop, latency: float = 0.0) -> None:
        super().__init__(loop)
        self.disk = MemoryDisk(latency=lambda: latency)
        self._open: list[LogStore | StateStore] = []

    def log(self, **options: Any) -> EnvLogStore:
        options.setdefault("store_bytes", 1)  # move each record to LMDB at once
        store = MemoryLogStore(self.disk, loop=self.loop, on_fatal=self.fatal.append, **options)
        self._open.append(store)
        return store

    def state(self) -> EnvStateStore:
        store = MemoryStateStore(self.disk, loop=self.loop, on_fatal=self.fatal.append)
        self._open.append(store)
        return store

    def crash(self, rng: random.Random | None = None) -> None:
        self.disk.crash(rng)
        self._open.clear()

    def close(self) -> None:
        for store in self._open:
            store.close()
        self._open.clear()


class LmdbBackend(Backend):
    def __init__(self, loop: asyncio.AbstractEventLoop, folder: Path) -> None:
        super().__init__(loop)
        self._folder = folder
        self._life = 0
        self._open: list[LmdbLogStore | LmdbStateStore] = []

    @property
    def folder(self) -> Path:
        return self._folder / str(self._life)

    def log(self, **options: Any) -> EnvLogStore:
        options.setdefault("store_bytes", 1)
        store = LmdbLogStore(
            self.folder / "log",
            loop=self.loop,
            on_fatal=self.fatal.append,
            map_bytes=MAP_BYTES,
            **options,
        )
        self._open.append(store)
        return store

    def state(self) -> EnvStateStore:
        store = LmdbStateStore(
            self.folder / "state",
            loop=self.loop,
            on_fatal=self.fatal.append,
            map_bytes=MAP_BYTES,
            settled_at_once=SETTLED_AT_ONCE,
        )
        self._open.append(store)
        return store

    def crash(self, rng: random.Random | None = None) -> None:
        following = self._folder / str(self._life + 1)
        for store in self._open:
            name = "log" if isinstance(store, LmdbLogStore) else "state"
            (following / name).mkdir(parents=True)
            # Compacting copies take no write lock; the thread may hold it while it waits for the loop's grant.
            store._env.copy(str(following / name), compact=True)
            # Copy the journal after LMDB: no segment can be reused while the loop is blocked.
            for segment, content in _at_one_moment(self.folder / name).items():
                (following / name / segment).write_bytes(content)
        self.close()
        self._life += 1

    def close(self) -> None:
        for store in self._open:
            store.close()
        self._open.clear()


def record_count(store: EnvLogStore | EnvStateStore) -> int:
    """The records in the store's LMDB file, without those of the inventory."""
    layout = LOG_LAYOUT if isinstance(store, EnvLogStore) else STATE_LAYOUT
    with Reader.begin(store._env, layout) as reader:
        stored = [key for key, _ in reader.stored(b"", END) if not layout.owns(key)]
        assert stored == [key for key, _ in reader.listed(b"", END)]
    return len(stored)


def memory_writer(layout: Layout = STATE_LAYOUT) -> Writer:
    """An open transaction on a new, empty environment."""
    env = MemoryEnvironment()
    open_inventory(env, layout, shared=False, list_all=True)
    return Writer(env.begin(write=True), layout, END)


async def durable(start: Callable[[Callable[[], None]], None]) -> None:
    """Wait until the store has called back."""
    done = asyncio.get_running_loop().create_future()
    start(lambda: done.set_result(None))
    await asyncio.wait_for(done, 20)


def entries(first: int, count: int, *, term: int = 1, size: int = 10) -> list[Entry]:
    return [
        Entry(term, index, EntryKind.NORMAL, b"%d-%d" % (term, index) + bytes(size))
        for index in range(first, first + count)
    ]


def image(index: int, *, term: int = 1, meta: bytes = b"") -> ShardImage:
    return ShardImage(index, term, ((1, 2, 3), (), (), (), False), meta)


async def stored(store: EnvLogStore) -> None:
    """Wait until the whole journal has moved to LMDB. The store must have been opened with store_bytes=1."""
    async with asyncio.timeout(20):
        while store.journaled.journal_bytes:  # noqa: ASYNC110 - there is no event for it
            await asyncio.sleep(0.001)


def _at_one_moment(folder: Path) -> dict[str, bytes]:
    """Read the journal files, which a thread may still be writing, until two consecutive reads agree."""
    before: dict[str, bytes] | None = None
    while (now := {file.name: file.read_bytes() for file in folder.glob("journal-*")}) != before:
        before = now
    return now

"""Flushes and loads a shard on the real stores, and a store that fails on request."""

from kvstore.base.errors import DamagedRecord
from kvstore.server.state.shard import ShardState
from kvstore.storage.protocol import Record
from kvstore.storage.state.store import EnvStateStore
from tests.server.state.fake_store import FakeStore
from tests.server.state.machine import GROUP
from tests.storage.backends import durable


class FailingStore(FakeStore):
    """Fails after `reads_left` more reads, or never if that is negative."""

    def __init__(self) -> None:
        super().__init__()
        self.reads_left = -1

    def _read(self) -> None:
        self.reads_left -= 1
        if self.reads_left == -1:
            self.reads_left = -2
            raise DamagedRecord("as the test wants it")

    def get(self, key: bytes) -> Record | None:
        self._read()
        return super().get(key)

    def scan(
        self, start: bytes, end: bytes, *, limit: int, bytes_max: int, reverse: bool = False
    ) -> tuple[list[tuple[bytes, Record]], bool]:
        self._read()
        return super().scan(start, end, limit=limit, bytes_max=bytes_max, reverse=reverse)


def load(store: EnvStateStore) -> ShardState:
    return ShardState.load(GROUP, store.shards()[GROUP], store.sessions(GROUP), store)


async def flush(store: EnvStateStore, state: ShardState) -> None:
    store.freeze()
    changes = {GROUP: state.change()}
    before = changes[GROUP].image
    await durable(lambda done: store.write_frozen(changes, done))
    state.grow((store.shards()[GROUP].data_bytes or 0) - (before.data_bytes or 0))

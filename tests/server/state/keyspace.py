"""The shards of one keyspace on one FakeStore, which a test can split, merge and restart."""

from itertools import count

from msgspec.structs import replace

from kvstore.base.shards import user_bounds
from kvstore.operations import Mutation, ReadOperation, Result, first_key
from kvstore.operations.clipping import contains
from kvstore.server.state.command import DecodedWrite, Split
from kvstore.server.state.shard import ShardState
from kvstore.server.state.shard_meta import StateLimits
from tests.server.state.commands import NODES, commit_of, prepare_of
from tests.server.state.machine import PREFIX, STAMP, Machine, descriptor, write


class Keyspace:
    def __init__(self, limits: StateLimits | None = None) -> None:
        machine = Machine(limits, shard=replace(descriptor(), replicas=NODES))
        self.store, self.shards = machine.store, [machine.state]
        self.stamp = STAMP
        self._ids = count(100)

    @property
    def ranges(self) -> list[tuple[bytes, bytes]]:
        return [user_bounds(shard.descriptor) for shard in self.shards]

    def shard(self, key: bytes) -> ShardState:
        return next(one for one in self.shards if contains(*user_bounds(one.descriptor), key))

    def do(self, operation: Mutation, session: bytes = b"") -> Result:
        shard = self.shard(first_key(operation))
        command = write(operation, session=session, issued_at=self.stamp, version=shard.descriptor.version)
        return shard.apply_entry(*self.next_entry(shard), [DecodedWrite.decode(command)])[0][0]

    def read(self, operation: ReadOperation) -> Result:
        shard = self.shard(first_key(operation))
        return shard.read(shard.descriptor.version, [operation])[0]

    def next_entry(self, shard: ShardState) -> tuple[int, int, int]:
        return shard.applied_index + 1, 1, self.stamp

    def split(self, key: bytes) -> None:
        shard = self.shard(key)
        if shard.descriptor.start != PREFIX + key:
            split = Split(shard.descriptor.version, shard.descriptor.conf, PREFIX + key, next(self._ids), 0)
            self.shards.insert(self.shards.index(shard) + 1, shard.apply_split(*self.next_entry(shard), split))

    def merge(self, position: int = 0) -> None:
        left, right = self.shards[position], self.shards.pop(position + 1)
        assert right.apply_prepare_merge(*self.next_entry(right), prepare_of(right.descriptor, left.descriptor)) is None
        assert left.apply_commit_merge(*self.next_entry(left), commit_of(right, left.descriptor), right) is None

    def restart(self) -> None:
        store = self.store
        for position, shard in enumerate(self.shards):
            store.flush(shard.group, shard.change())
            loaded = ShardState.load(shard.group, store.images[shard.group], store.sessions(shard.group), store)
            assert (loaded.locks.meta, loaded.locks.size) == (shard.locks.meta, shard.locks.size)
            assert loaded.answer_bytes == shard.answer_bytes
            self.shards[position] = loaded

"""Keyspace records, which bind a name to a number and describe the keyspace's first shard.

Keys in the system keyspace: `keyspaces/NAME` and the counter `keyspace-numbers/next`. The `default` keyspace exists
from bootstrap and has no record. Numbers are never reused, even after a deletion.

Committing the record creates the keyspace. Its first shard is then bootstrapped like the cluster's initial shards: each
founder listed in the record writes the same initial state, and the group elects a leader. The placement driver repeats
the request to the founders until the shard has one.

Invariant: names and numbers are unique: the record, both counters and the setting are written in one atomic batch.
Invariant: a founder never bootstraps a group that its log knows, even as a tombstone, so the first leader is elected by
           a majority of the listed founders. A founder that bootstraps after its removal from the group gets no votes
           and is garbage-collected.
Called by: admin/keyspaces, meta/keyspace_names, placement, recovery.
"""

import asyncio
from collections.abc import Iterable, Sequence

import msgspec

from kvstore.base.errors import Invalid
from kvstore.base.ids import DEFAULT_KEYSPACE, DEFAULT_KEYSPACE_NAME
from kvstore.base.shards import Replica, ShardDescriptor, keyspace_range
from kvstore.operations import Cas
from kvstore.server.meta.keyspace_tombstones import is_deleted
from kvstore.server.meta.members import all_items
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.state.history import Settings
from kvstore.server.state.shard import ShardState
from raft import ConfState

PREFIX = b"keyspaces/"
PREFIX_END = b"keyspaces0"
NEXT_NUMBER = b"keyspace-numbers/next"
KEYSPACES_MAX = 1_000
"""Every node caches all names. Use key prefixes to separate thousands of tenants."""


class KeyspaceRecord(msgspec.Struct, array_like=True, frozen=True):
    name: str
    number: int
    shard: int  # id of the first shard
    founders: tuple[str, ...]  # node ids, in the order of their replica ids 1, 2, ...
    etcd_settings: Settings | None = None  # what the shard of an etcd keyspace starts with

    def descriptor(self) -> ShardDescriptor:
        start, end = keyspace_range(self.number)
        places = tuple(Replica(node, 1 + place) for place, node in enumerate(self.founders))
        return ShardDescriptor(self.shard, self.number, start, end, 1, 1, places)

    def conf_state(self) -> ConfState:
        return ConfState(voters=tuple(range(1, 1 + len(self.founders))))


_decode = msgspec.msgpack.Decoder(KeyspaceRecord).decode


def keyspace_key(name: str) -> bytes:
    return PREFIX + name.encode()


def encode_keyspace(record: KeyspaceRecord) -> bytes:
    return msgspec.msgpack.encode(record)


def read_keyspaces(state: ShardState) -> list[KeyspaceRecord]:
    """Return the records sorted by name. `default` has none."""
    records = [_decode(item.value) for item in all_items(state, PREFIX, PREFIX_END)]
    return [record for record in records if not is_deleted(state, record.number)]  # recovery leaves such records


def numbers_of(records: Sequence[KeyspaceRecord]) -> dict[str, int]:
    """Return the numbers by name, including `default`."""
    return {DEFAULT_KEYSPACE_NAME: int(DEFAULT_KEYSPACE)} | {record.name: record.number for record in records}


def take_next_number(meta: ShardState, in_use: Iterable[int] = ()) -> tuple[int, Cas]:
    """Return the next number and the compare-and-set that must succeed to allocate it."""
    found = meta.get(NEXT_NUMBER)
    number = max(int(found.value) if found is not None else int(DEFAULT_KEYSPACE) + 1, max(in_use, default=0) + 1)
    return number, Cas(0, NEXT_NUMBER, b"%d" % (number + 1), found.mod_revision if found is not None else 0)


class LateFounding:
    """Bootstraps the replicas of new keyspaces on a running node."""

    def __init__(self, multiraft: MultiRaft) -> None:
        self._multiraft = multiraft

    async def found(self, record: KeyspaceRecord) -> None:
        """Durably create the local replica, unless one exists or has existed. Raises Invalid."""
        descriptor, multiraft = record.descriptor(), self._multiraft
        if descriptor.replica_on(multiraft.environment.node) is None:
            raise Invalid("this node is not one of the keyspace's founders")
        written: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def done() -> None:
            multiraft.schedule_iteration()
            if not written.done():
                written.set_result(None)

        if multiraft.lifecycle.found_late(descriptor, record.conf_state(), etcd=record.etcd_settings, done=done):
            await written

    def campaign(self, record: KeyspaceRecord) -> None:
        """Campaign at once on the first founder: a new group has no leader to wait for."""
        replica = self._multiraft.core.replicas.get(record.shard)
        if replica is not None and replica.replica_id == 1 and not (replica.raw.leader_id or replica.failed):
            replica.raw.campaign()
            self._multiraft.mark(replica)

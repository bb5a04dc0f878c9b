"""Keyspaces: names bound to numbers, as records of the meta group, and the shard that each begins with.

Keys of the system keyspace: `keyspaces/NAME`, and `keyspace-numbers/next`, the counter. The keyspace `default` is there
from the founding and has no record. A keyspace is never deleted, so its number never means anything else.

A new keyspace is a Raft group of its own, founded as those of the cluster are: the record lists the founding replicas,
each founder writes the same first state, and the group elects its leader. Writing the record creates the keyspace; the
founders are told afterwards, again and again until the shard is led (driver).

Invariant: a number and a name are given once: the record, both counters and the setting are one atomic batch.
Invariant: a founder founds at most once: not where its log knows the group, be it by a tombstone. One that is told when
           the group has long gone on without it gets no votes, and goes as others do that are left behind. So the
           group's first leader has the votes of a majority of the founders that the record lists.
Called by: admin/keyspaces, meta/keyspace_names, driver.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import msgspec

from kvstore.base.errors import Invalid, Unavailable
from kvstore.base.ids import DEFAULT_KEYSPACE, DEFAULT_KEYSPACE_NAME
from kvstore.base.operations import Cas
from kvstore.base.shards import Replica, ShardDescriptor, keyspace_range
from kvstore.host.driver import HostDriver
from kvstore.meta.members import all_items
from kvstore.placement.model.view import NodeView, View
from kvstore.state.shard import ShardState
from raft import ConfState

PREFIX = b"keyspaces/"
PREFIX_END = b"keyspaces0"
NEXT_NUMBER = b"keyspace-numbers/next"
KEYSPACES_MAX = 1_000
"""Every node knows the names of all; tenants in their thousands belong into keys."""


class KeyspaceRecord(msgspec.Struct, array_like=True, frozen=True):
    name: str
    number: int
    shard: int  # its first one
    founders: tuple[str, ...]  # node ids; the founding replicas are 1, 2, ... in this order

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
    """By name; without `default`."""
    return [_decode(item.value) for item in all_items(state, PREFIX, PREFIX_END)]


def numbers_of(records: Sequence[KeyspaceRecord]) -> dict[str, int]:
    """By name; with `default`."""
    return {DEFAULT_KEYSPACE_NAME: int(DEFAULT_KEYSPACE)} | {record.name: record.number for record in records}


def take_next_number(meta: ShardState) -> tuple[int, Cas]:
    """A number, and the mutation of the meta group that makes it the caller's if it holds."""
    found = meta.get(NEXT_NUMBER)
    number = int(found.value) if found is not None else int(DEFAULT_KEYSPACE) + 1
    return number, Cas(0, NEXT_NUMBER, b"%d" % (number + 1), found.mod_revision if found is not None else 0)


def choose_founders(view: View, count: int) -> list[str]:
    """The nodes of the founding replicas: spread over zones and hosts, those that hold least first. As many as there
    are in service, `count` at most. Raises Unavailable."""
    able = [node for node in view.serving() if not (node.disk_full or node.silent)]
    if not able:
        raise Unavailable("no node in service has room for a new keyspace")
    shares = view.shares()
    chosen: list[str] = []

    def worth(node: NodeView) -> tuple[object, ...]:
        fullness = len(view.replicas[node.id]) / max(shares.get(node.id, 0.0), 1e-9)
        return view.crowding((*chosen, node.id)), fullness, len(view.leaders[node.id]), node.id

    while len(chosen) < count and len(chosen) < len(able):
        chosen.append(min((node for node in able if node.id not in chosen), key=worth).id)
    # The first one is the first to campaign: let it be one that leads little.
    return sorted(chosen, key=lambda node: (len(view.leaders[node]), node))


class LateFounding:
    """Founds replicas on this node while it runs."""

    def __init__(self, host: HostDriver) -> None:
        self._host = host

    async def found(self, record: KeyspaceRecord) -> None:
        """Until its replica is here and durable, unless there is one already, or was one. Raises Invalid."""
        descriptor, host = record.descriptor(), self._host
        if descriptor.replica_on(host.environment.node) is None:
            raise Invalid("this node is not one of the keyspace's founders")
        written: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def done() -> None:
            host.schedule_iteration()
            if not written.done():
                written.set_result(None)

        if host.lifecycle.found_late(descriptor, record.conf_state(), done=done):
            await written

    def campaign(self, record: KeyspaceRecord) -> None:
        """Nobody can lead it yet: the first founder need not wait for an election timeout."""
        replica = self._host.core.replicas.get(record.shard)
        if replica is not None and replica.replica_id == 1 and not replica.raw.leader_id:
            replica.raw.campaign()
            self._host.mark(replica)

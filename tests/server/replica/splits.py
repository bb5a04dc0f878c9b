"""Split support for simulated clusters: requests splits and checks the per-node invariants."""

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import pairwise

import msgspec
import pytest

from kvstore.base.shards import keyspace_range
from kvstore.operations import Mutation, Put, encode
from kvstore.server.replica.replica import Replica
from kvstore.server.replica.requests import AdminRequest
from kvstore.server.state.command import Split
from kvstore.server.transport.protocol import GroupMessage
from kvstore.wire.stream import Mutate, Results
from tests.server.replica.world import SHARD, Answer, SimNode, World

PREFIX = b"\0\0\0\1"
CHILD = 100


def replica_of(node: SimNode, shard: int) -> Replica | None:
    return node.multiraft.core.replicas.get(shard) if node.running else None


def leader_of(world: World, shard: int) -> SimNode | None:
    """Return the node that leads the shard and has applied the first entry of its term, if any."""
    return next(
        (node for node in world.nodes.values() if (one := replica_of(node, shard)) is not None and one.leads), None
    )


def split_at(
    node: SimNode, key: bytes, child: int, *, shard: int = SHARD, left_bytes: int = 0
) -> asyncio.Future[Answer]:
    """Propose a split on this node's replica. `key` is a user key."""
    future: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
    replica = node.multiraft.core.replicas[shard]
    assert replica.state is not None
    descriptor = replica.state.descriptor
    command = Split(descriptor.version, descriptor.conf, PREFIX + key, child, left_bytes)
    request: AdminRequest | None = replica.stage_admin(command, timeout_ms=10_000, reply=future.set_result)
    if request is not None:
        node.multiraft.track(request)
        node.multiraft.mark(replica)
    return future


def mutate_shard(
    node: SimNode,
    *operations: Mutation,
    shard: int,
    version: int,
    session: bytes = b"",
    issued_at: int = 0,
    timeout_ms: int = 2_000,
) -> asyncio.Future[Answer]:
    """Send the mutations directly to this node's replica of the shard."""
    future: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
    raw = msgspec.Raw(encode(list(operations)))
    stamp = issued_at or node.router.stamp_ms()
    node.service.mutate(Mutate(1, shard, version, timeout_ms, session, 0, stamp, raw), future.set_result)
    return future


async def fill(node: SimNode, prefix: bytes, *, version: int, shard: int = SHARD) -> None:
    """Write enough to overflow a log that retains a few hundred bytes."""
    for number in range(40):
        put = Put(0, prefix + b"%d" % number, b"v" * 100)
        assert isinstance(await mutate_shard(node, put, shard=shard, version=version), Results)


def check_ranges(world: World, *, damaged: SimNode | None = None) -> None:
    """Check that no two live replicas on a node overlap, and that none has failed except on the `damaged` node."""
    for node in world.nodes.values():
        assert not node.fatal, (node.name, node.fatal)
        if not node.running:
            continue
        live = []
        for replica in node.multiraft.core.replicas.values():
            assert not replica.failed or node is damaged, (node.name, replica.group, replica.failed)
            if replica.state is not None and replica.state.descriptor.keyspace == 1:
                live.append((replica.state.descriptor.start, replica.state.descriptor.end, replica.group))
        live.sort()
        for left, right in pairwise(live):
            assert left[1] <= right[0], (node.name, left, right)


def shards_of(node: SimNode) -> list[tuple[int, bytes, bytes]]:
    """(group, start, end) of the live replicas of keyspace 1, in key order."""
    found = [
        (replica.group, replica.state.descriptor.start, replica.state.descriptor.end)
        for replica in node.multiraft.core.replicas.values()
        if replica.state is not None and replica.state.descriptor.keyspace == 1
    ]
    return sorted(found, key=lambda one: one[1])


def covers_all(node: SimNode) -> bool:
    """Whether the node's shards cover the whole keyspace without a gap."""
    start, end = keyspace_range(1)
    for _, low, high in shards_of(node):
        if low != start:
            return False
        start = high
    return start == end


@contextmanager
def deaf_for(node: SimNode, group: int) -> Iterator[None]:
    """Drop this group's messages to the node, so that its replica falls behind. Other groups are unaffected."""
    core = node.multiraft.core
    heard = core.on_messages

    def on_messages(node: str, messages: Iterable[GroupMessage]) -> None:
        heard(node, [message for message in messages if message.group != group])

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(core, "on_messages", on_messages)
        yield

"""Sends reads to simulated nodes, and observes or drops the messages that confirm them."""

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

import msgspec
import pytest

from kvstore.operations import Found, encode
from kvstore.server.multiraft.reads.shared_rounds import ALL_GROUPS
from kvstore.server.transport.protocol import GroupMessage
from kvstore.wire.stream import LINEARIZABLE, Read, Refused, Results
from raft import MessageType
from tests.server.replica.world import SHARD, SimNode, World


def read(node, *operations, shard=SHARD, staleness_ms=LINEARIZABLE):
    future = asyncio.get_running_loop().create_future()
    node.service.read(Read(1, shard, 1, 10_000, staleness_ms, msgspec.Raw(encode(operations))), future.set_result)
    node.multiraft.begin_reads_soon()
    return future


def drop_messages(patch, node, drops):
    take = node.multiraft.core.on_messages
    patch.setattr(
        node.multiraft.core, "on_messages", lambda peer, sent: take(peer, [one for one in sent if not drops(one)])
    )


@contextmanager
def deaf(node: SimNode) -> Iterator[None]:
    """Drop all Raft messages to the node, but keep its connections open."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node.multiraft.core, "on_messages", lambda source, messages: None)
        yield


def value_of(answer: Results | Refused) -> bytes:
    assert isinstance(answer, Results), answer
    (found,) = answer.results
    assert isinstance(found, Found)
    return found.value


@contextmanager
def probes(world: World) -> Iterator[Counter[str]]:
    """Count the ReadIndex probes that nodes receive: for all groups ("shared") and for a single group ("alone")."""
    heard: Counter[str] = Counter()
    with pytest.MonkeyPatch.context() as patch:
        for node in world.nodes.values():

            def on_messages(
                source: str, messages: list[GroupMessage], *, take: object = node.multiraft.core.on_messages
            ) -> None:
                for one in messages:
                    if one.message.type == MessageType.HEARTBEAT and one.group == ALL_GROUPS:
                        heard["shared"] += 1
                    elif one.message.type == MessageType.HEARTBEAT and one.message.support:
                        heard["alone"] += 1
                take(source, messages)  # type: ignore[operator]

            patch.setattr(node.multiraft.core, "on_messages", on_messages)
        yield heard

"""Rounds of reads that all groups share: one question to a node and one answer, however many shards are read.

The question is whether the node still supports this one in the same epoch as when it last said so for the group
(raft/support). If it does, its replicas are in the terms of the leaders here, and what those had committed when the
question left is all that was committed when the reads came. If not, or if it is not known yet, the group takes a round
of its own (read_rounds), whose answers bring the epoch.

Invariant: reads share a question only if it leaves after they came, and their read index was taken before it left.
Invariant: an answer counts for the question whose number it has and for older ones, of this process alone: numbers
           begin at a random one.
Called by: host_core. Pure.   Thesis: 6.4.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Collection, Iterator
from dataclasses import dataclass

from kvstore.replica.read_queue import Round
from kvstore.replica.replica import Replica
from kvstore.transport.protocol import GroupMessage
from raft import Message, MessageType
from raft.support import Support

ALL_GROUPS = 0
"""The group of messages that are about the whole node."""


@dataclass(slots=True)
class SharedRead:
    """The reads of one group in a shared round."""

    replica: Replica
    round: Round
    index: int
    missing: int  # nodes that have not answered


PeerRead = tuple[SharedRead, int]
"""With the replica on the node that is asked."""


@dataclass(slots=True)
class Question:
    number: int
    asked_ms: int
    parts: list[PeerRead]


class SharedRounds:
    """Of one node: what it asks others, and what it answers them."""

    __slots__ = ("_asked", "_joined", "_number", "_rng", "_supports")

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._number = rng.getrandbits(48)
        self._joined: dict[str, list[PeerRead]] = {}  # by node, for the next question
        self._asked: dict[str, deque[Question]] = {}  # by node; no answer yet
        self._supports: dict[str, Support] = {}  # by node: ours for the leaders there

    # -- what we ask

    def join(self, replica: Replica, peers: Collection[int], now_ms: int) -> bool:
        """All reads that wait at the replica share the next question to these peers' nodes. False: it can't be."""
        index = replica.raw.shared_read_index(peers) if peers else None
        if index is None:
            return False
        read = SharedRead(replica, replica.reads.begin_shared_round(replica.raw.term, now_ms), index, len(peers))
        for peer in peers:
            self._joined.setdefault(replica.node_of[peer], []).append((read, peer))
        return True

    def questions(self, now_ms: int) -> Iterator[tuple[str, GroupMessage]]:
        """(node, what to send there), for all that have joined."""
        if not self._joined:
            return
        joined, self._joined = self._joined, {}
        self._number += 1
        for node, parts in joined.items():
            self._asked.setdefault(node, deque()).append(Question(self._number, now_ms, parts))
            yield node, GroupMessage(ALL_GROUPS, Message(MessageType.HEARTBEAT, to_id=0, index=self._number))

    def answered(self, node: str, number: int) -> Iterator[Question]:
        """What the node's answer to this question decides."""
        asked = self._asked.get(node)
        while asked and asked[0].number <= number <= self._number:
            yield asked.popleft()

    def on_gone(self, node: str) -> None:
        """Its process is: it answers nothing more."""
        self._asked.pop(node, None)

    # -- what we are asked

    def support_for(self, node: str) -> Support:
        support = self._supports.get(node)
        if support is None:
            support = self._supports[node] = Support(self._rng)
        return support

    def answer(self, node: str, question: Message) -> GroupMessage:
        epoch = self.support_for(node).epoch
        return GroupMessage(
            ALL_GROUPS, Message(MessageType.HEARTBEAT_REPLY, to_id=0, index=question.index, support=epoch)
        )

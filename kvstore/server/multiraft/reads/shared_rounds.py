"""ReadIndex rounds shared by all groups: one probe and one reply per node, however many shards are read.

A `Probe` asks for the peer's support epoch (raft/support.py). If that matches the epoch last reported for a
group, the peer's replica is still in the leader's term, so the reply counts as a heartbeat acknowledgement (Raft
thesis, section 6.4). Otherwise the group runs its own round (rounds.py), which refreshes the epoch.

Invariant: a read uses only a probe sent after the read arrived and its read index was taken.
Invariant: a reply confirms the probe with its number and all earlier ones. Numbers start at a random value, so replies
           to a previous process do not match.
"""

import random
from collections import deque
from collections.abc import Collection, Iterator
from dataclasses import dataclass

from kvstore.server.replica.read_queue import Round
from kvstore.server.replica.replica import Replica
from kvstore.server.transport.protocol import GroupMessage
from raft import Message, MessageType
from raft.support import Support

ALL_GROUPS = 0
"""The group id of node-wide messages."""


@dataclass(slots=True)
class SharedRead:
    """The reads of one group in a shared round."""

    replica: Replica
    round: Round
    index: int
    missing: int  # nodes that have not answered


PeerRead = tuple[SharedRead, int]
"""A shared read, and the id of its group's replica on the probed node."""


@dataclass(slots=True)
class Probe:
    number: int
    asked_ms: int
    parts: list[PeerRead]


class SharedRounds:
    """Sends one node's probes and answers those of its peers."""

    __slots__ = ("_asked", "_joined", "_number", "_rng", "_supports")

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._number = rng.getrandbits(48)
        self._joined: dict[str, list[PeerRead]] = {}  # by node: reads for the next probe
        self._asked: dict[str, deque[Probe]] = {}  # by node: unanswered probes
        self._supports: dict[str, Support] = {}  # by node: local support for that node's leaders

    # -- outgoing probes --------------------------------------------------------------------------------------------

    def join(self, replica: Replica, peers: Collection[int], now_ms: int) -> bool:
        """Attach the replica's waiting reads to the next probes of `peers`. Return False if it needs its own round."""
        index = replica.raw.shared_read_index(peers) if peers else None
        if index is None:
            return False
        read = SharedRead(replica, replica.reads.begin_shared_round(replica.raw.term, now_ms), index, len(peers))
        for peer in peers:
            self._joined.setdefault(replica.node_of[peer], []).append((read, peer))
        return True

    def probes(self, now_ms: int) -> Iterator[tuple[str, GroupMessage]]:
        """Yield (node, probe) for all reads that have joined."""
        if not self._joined:
            return
        joined, self._joined = self._joined, {}
        number, message = self.next_probe()
        for node, parts in joined.items():
            self._asked.setdefault(node, deque()).append(Probe(number, now_ms, parts))
            yield node, message

    def next_probe(self) -> tuple[int, GroupMessage]:
        self._number += 1
        return self._number, GroupMessage(ALL_GROUPS, Message(MessageType.HEARTBEAT, to_id=0, index=self._number))

    def has_reached(self, number: int) -> bool:
        """False for a number that only a previous process can have used."""
        return number <= self._number

    def answered(self, node: str, number: int) -> Iterator[Probe]:
        """Remove and yield the probes that this reply covers."""
        asked = self._asked.get(node)
        while asked and asked[0].number <= number <= self._number:
            yield asked.popleft()

    def on_gone(self, node: str) -> None:
        """Forget the unanswered probes of a crashed node."""
        self._asked.pop(node, None)

    # -- incoming probes --------------------------------------------------------------------------------------------

    def support_for(self, node: str) -> Support:
        support = self._supports.get(node)
        if support is None:
            support = self._supports[node] = Support(self._rng)
        return support

    def answer(self, node: str, probe: Message) -> GroupMessage:
        epoch = self.support_for(node).epoch
        return GroupMessage(ALL_GROUPS, Message(MessageType.HEARTBEAT_REPLY, to_id=0, index=probe.index, support=epoch))

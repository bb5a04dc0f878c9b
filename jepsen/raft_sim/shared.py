"""Confirms reads with node-level support epochs (raft/support.py).

This is a single-group version of kvstore/server/multiraft/reads/shared_rounds.py. Its requests are not Raft messages
but suffer the same loss, duplication and delay.
"""

from dataclasses import dataclass

from jepsen.raft_sim.interfaces import Driver
from jepsen.raft_sim.reads import Read, Reads
from raft.support import Support


@dataclass(slots=True)
class SharedRead:
    read: Read
    missing: set[int]  # peers that have not answered


class SharedRounds:
    """One process's shared rounds."""

    def __init__(self, replica: Driver, reads: Reads) -> None:
        self._reads = reads
        self._replica = replica
        self._asked: dict[tuple[int, int], SharedRead] = {}  # by (incarnation, number)
        self._number = 0
        self._supports: dict[int, Support] = {}  # by leader

    def support_for(self, leader_id: int) -> Support:
        support = self._supports.get(leader_id)
        if support is None:
            support = self._supports[leader_id] = Support(self._replica.world.rng)
        return support

    def ask(self, read: Read) -> bool:
        """Start a shared read. Returns False if it needs its own ReadIndex round."""
        replica = self._replica
        node, world = replica.node, replica.world
        peers = self._quorum()
        index = node.shared_read_index(peers) if peers else None
        if index is None:
            return False
        read.index, read.term = index, node.term
        self._number += 1
        number = replica.incarnation, self._number
        self._asked[number] = SharedRead(read, set(peers))
        for peer in peers:
            world.say(replica, peer, "on_question", number)
        return True

    def _quorum(self) -> list[int]:
        """A minimal set of voters that forms a quorum with this replica."""
        node = self._replica.node
        asked = list(node.voter_peers)
        self._replica.world.rng.shuffle(asked)
        spared: set[int] = set()
        for peer in list(asked):
            if node.has_quorum_without(spared | {peer}):
                spared.add(peer)
                asked.remove(peer)
        return asked

    def on_question(self, asker: int, number: tuple[int, int]) -> None:
        self._replica.world.say(self._replica, asker, "on_answer", number, self.support_for(asker).epoch)

    def on_answer(self, peer: int, number: tuple[int, int], epoch: int) -> None:
        shared = self._asked.get(number)
        if shared is None:
            return
        if not self._replica.node.has_support(peer, epoch, term=shared.read.term):
            del self._asked[number]  # a client would retry
            return
        shared.missing.discard(peer)
        if not shared.missing:
            del self._asked[number]
            self._reads.answer(shared.read)

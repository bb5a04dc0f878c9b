"""Recovers a replica that lost log records, as the raft package docstring prescribes.

Invariant: it votes again only once everything committed at the time of its request is durable locally, in the term of
    the response. Anything it acknowledged and lost has then been restored or was never committed.
"""

from jepsen.raft_sim.interfaces import Driver
from raft.errors import RaftError
from raft.types import ReadState

_ASK_AGAIN = 0.1  # retry probability per tick, since a response may be lost


class Healing:
    """One process's recovery attempt."""

    def __init__(self, replica: Driver) -> None:
        self._replica = replica
        self._attempt = 0
        self._target: tuple[int, int] | None = None  # (term, index to reach)

    def tick(self) -> None:
        replica = self._replica
        if not replica.damaged:
            return
        node = replica.node
        target = self._target
        if target is not None and target[0] == node.term and min(node.commit, node.durable_index) >= target[1]:
            node.unbar()
            replica.damaged = False
            replica.world.note(replica, "whole", target)
            replica.world.checker.marks["healed damage"] += 1
        elif target is None or target[0] != node.term or replica.world.rng.random() < _ASK_AGAIN:
            self._ask()

    def _ask(self) -> None:
        self._target = None
        self._attempt += 1
        try:
            self._replica.node.read_index(self._context())
        except RaftError:
            return  # no leader is known; the next tick tries again

    def _context(self) -> bytes:
        return b"heal%d.%d" % (self._replica.incarnation, self._attempt)

    def on_read_state(self, answer: ReadState) -> bool:
        """Return True if the read belongs to recovery. Only the latest attempt counts."""
        if not answer.context.startswith(b"heal"):
            return False
        if self._replica.damaged and answer.context == self._context():
            self._target = (answer.term, answer.index)
        return True

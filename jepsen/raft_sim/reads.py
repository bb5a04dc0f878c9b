"""A replica's pending ReadIndex and lease reads, as the raft package docstring prescribes.

Invariant: a read sees everything committed anywhere when it started (`floor`), even after a leader change. This is
    stronger than linearizability.
"""

from collections.abc import Callable
from dataclasses import dataclass

from jepsen.raft_sim.interfaces import Driver
from raft.errors import RaftError
from raft.types import ReadState


@dataclass(slots=True)
class Read:
    kind: str
    floor: int  # commit index when the read began
    index: int = 0  # must be applied before the read is served
    term: int = 0  # term in which a lease read or shared read started


class Reads:
    """One process's pending reads, lost when it crashes."""

    def __init__(self, replica: Driver, ask_shared: Callable[[Read], bool]) -> None:
        self._ask_shared = ask_shared
        self._replica = replica
        self._asked: dict[bytes, Read] = {}
        self._waiting: list[Read] = []  # reads waiting for their index to be applied
        self._lease_waiting: list[Read] = []

    def on_applied(self, index: int) -> None:
        replica = self._replica
        checker = replica.world.checker
        for read in self._waiting:
            if read.index <= index:
                checker.on_read(replica, read.kind, index, read.floor)
        self._waiting = [read for read in self._waiting if read.index > index]
        if self._lease_waiting:
            self._read_values(index)

    # -- ReadIndex reads

    def ask(self, context: bytes, floor: int, kind: str) -> None:
        replica = self._replica
        if replica.world.options.shared_rounds and kind == "index" and self._ask_shared(Read("shared", floor)):
            return
        try:
            replica.node.read_index(context)
        except RaftError:
            return
        self._asked[context] = Read(kind, floor)
        replica.turn_over()

    def on_read_state(self, answer: ReadState) -> None:
        read = self._asked.pop(answer.context, None)
        if read is None:
            return  # a duplicate, or a response to the previous process
        read.index = answer.index
        self.answer(read)

    def answer(self, read: Read) -> None:
        """Serve a confirmed read once its index is applied."""
        replica = self._replica
        checker = replica.world.checker
        checker.check_read(replica, read.kind, read.index, read.floor)
        if read.index > replica.machine.index:
            self._waiting.append(read)
        else:
            checker.on_read(replica, read.kind, replica.machine.index, read.floor)

    # -- lease reads

    def ask_lease(self, floor: int) -> None:
        """Start a lease read, which may have waited in a socket since `floor` was committed.

        `turn_ms` dates from the start of this loop iteration, so the first check is only a filter.
        """
        replica = self._replica
        node = replica.node
        if not node.lease_valid(replica.turn_ms):
            return
        self._lease_waiting.append(Read("lease", floor, index=node.commit, term=node.term))
        self._read_values(replica.machine.index)

    def _read_values(self, index: int) -> None:
        """Read the values at `index`. The leader lease is checked afterwards, sometimes after a process pause."""
        ready = [read for read in self._lease_waiting if read.index <= index]
        self._lease_waiting = [read for read in self._lease_waiting if read.index > index]
        replica = self._replica
        world = replica.world
        for read in ready:
            if world.rng.random() < 0.1:
                world.pause(replica)
            world.later(world.rng.randrange(200), replica, self._answer_lease_read, (read, index))

    def _answer_lease_read(self, read: Read, index: int) -> None:
        if self.lease_still_held(read.term):
            self._replica.world.checker.on_read(self._replica, read.kind, index, read.floor)

    def lease_still_held(self, term: int) -> bool:
        """Check the lease with a clock read *after* the value, or a pause in between could make the value stale."""
        node = self._replica.node
        return node.term == term and node.lease_valid(self._replica.clock_ms())

"""Runs the ReadIndex rounds of all groups on a node, without waiting for a Ready loop iteration.

A group's first read sends heartbeats to its voters (rounds.py), whose replies carry their nodes' support epochs.
Later reads share one probe per node with all other groups (shared_rounds.py). A group falls back to heartbeats when a
support epoch changes or a node does not reply.

    begin   -> shared probe   -> on_shared: has_support   -> reads are served
            -> heartbeats     -> take_now: read states    -> reads are served
    repeat  -> heartbeats to all voters, for overdue rounds
"""

from collections.abc import Callable, Mapping

from kvstore.server.multiraft.hibernation import Hibernation
from kvstore.server.multiraft.outbox import Outbox, add_to
from kvstore.server.multiraft.reads.gets import GetQueue
from kvstore.server.multiraft.reads.rounds import ReadRounds, wants_round
from kvstore.server.multiraft.reads.shared_rounds import Probe, SharedRounds
from kvstore.server.replica import read_path
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.replica import Replica
from kvstore.server.transport.protocol import GroupMessage
from raft import Message, MessageType, ReadState


class ReadIndexBatcher:
    """Synchronous. The driver owns the retry timer and sends `outbox`."""

    def __init__(
        self,
        environment: Environment,
        replicas: Mapping[int, Replica],
        rounds: ReadRounds,
        hibernation: Hibernation,
        mark: Callable[[Replica], None],
    ) -> None:
        self.outbox: Outbox = {}  # the driver sends it after every call that may fill it
        self._replicas = replicas
        self._hibernation = hibernation
        self._mark = mark
        self._rounds = rounds
        self._clock = environment.clock
        self.shared = SharedRounds(environment.rng)
        self.gets = GetQueue(environment, replicas, rounds, self.shared)

    def begin(self) -> None:
        """Start a round for every group with waiting reads."""
        now_ms = self._clock.boot_ms()
        rounds, replicas = self._rounds, self._replicas
        for replica in rounds.take_due():
            if replicas.get(replica.group) is not replica:
                continue
            if wants_round(replica):
                if self.shared.join(replica, rounds.whom_to_ask(replica), now_ms):
                    continue
                replica.reads.begin_round(replica.raw, now_ms)
            if not replica.failed and not replica.installing and not replica.starting:
                replica.raw.start_round(rounds.whom_to_ask(replica))
                self.take_now(replica)
        for node, message in self.shared.probes(now_ms):
            self._send(node, message)

    def repeat(self) -> None:
        """Resend overdue rounds to all voters."""
        for replica in self._rounds.overdue(self._clock.boot_ms()):
            if replica.failed or replica.installing:
                continue
            raw = replica.raw
            replica.reads.ask_alone(raw)
            if not raw.start_round(raw.voter_peers):
                raw.repeat_round()
            self.take_now(replica)

    def on_shared(self, node: str, message: Message) -> None:
        """Handle a node-wide probe or its reply."""
        if message.type == MessageType.HEARTBEAT:
            self._send(node, self.shared.answer(node, message))
            return
        if self.shared.has_reached(message.index):
            self.gets.on_reply(node, message.index, message.support)
        for probe in self.shared.answered(node, message.index):
            now_ms = self._clock.boot_ms()
            self._rounds.answer_time.add(now_ms - probe.asked_ms)
            self._on_answer(probe, message.support, now_ms)

    def _on_answer(self, probe: Probe, epoch: int, now_ms: int) -> None:
        for read, peer in probe.parts:
            replica = read.replica
            if self._replicas.get(replica.group) is not replica:
                continue
            if not replica.raw.has_support(peer, epoch, term=read.round.term):
                replica.reads.ask_alone(replica.raw)
                self._rounds.want(replica)
                continue
            read.missing -= 1
            if not read.missing:
                state = ReadState(read.round.context, read.index, read.round.term)
                self._answer(replica, [state], now_ms)
                if replica.failed or replica.reads.confirmed:
                    self._mark(replica)

    def take_now(self, replica: Replica) -> None:
        """Process the messages and read states that need no disk write. Mark the replica if other work remains."""
        raw = replica.raw
        for message in raw.take_messages():
            add_to(self.outbox, replica, message)
        self._answer(replica, raw.take_read_states(), self._clock.boot_ms())
        if raw.reads_wait:
            self._rounds.want(replica)
        if replica.failed or raw.has_ready() or not self._hibernation.is_settled(replica):
            self._mark(replica)

    def _answer(self, replica: Replica, states: list[ReadState], now_ms: int) -> None:
        """Serve confirmed rounds, and request another round if more reads are waiting."""
        if states:
            read_path.on_read_states(replica, states, now_ms)
            read_path.serve_confirmed(replica)
        if wants_round(replica):
            self._rounds.want(replica)

    def _send(self, node: str, message: GroupMessage) -> None:
        self.outbox.setdefault(node, []).append(message)

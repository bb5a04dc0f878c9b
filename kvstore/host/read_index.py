"""The rounds of reads of all groups of a node: begun, repeated, and answered, without a pump.

A group that is read for the first time takes a round of its own (read_rounds): heartbeats to its voters, whose answers
also tell in which epoch their nodes support this one. From then on it shares its rounds with all others
(shared_rounds), until an epoch ends or a node is silent; then it asks for itself again.

    begin   -> shared question      -> on_shared: has_support    -> answered
            -> heartbeats           -> take_now: read states     -> answered
    repeat  -> heartbeats to all voters, for what has had no answer in time

Called by: host_core; host_driver, which has the timer and sends `outbox`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from kvstore.host.hibernation import Hibernation
from kvstore.host.outbox import Outbox, add_to
from kvstore.host.read_rounds import ReadRounds, wants_round
from kvstore.host.shared_rounds import Question, SharedRounds
from kvstore.replica.environment import Environment
from kvstore.replica.replica import Replica
from kvstore.transport.protocol import GroupMessage
from raft import Message, MessageType, ReadState


class ReadIndexBatcher:
    """Synchronous; no I/O."""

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

    def begin(self) -> None:
        """A round for what waits now. Called once for all reads of a turn."""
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
        for node, question in self.shared.questions(now_ms):
            self._send(node, question)

    def repeat(self) -> None:
        """Rounds that have had no answer for too long are put to all voters."""
        for replica in self._rounds.overdue(self._clock.boot_ms()):
            if replica.failed or replica.installing:
                continue
            raw = replica.raw
            replica.reads.ask_alone(raw)
            if not raw.start_round(raw.voter_peers):
                raw.repeat_round()
            self.take_now(replica)

    def on_shared(self, node: str, message: Message) -> None:
        """Another node asks for all groups, or answers."""
        if message.type == MessageType.HEARTBEAT:
            self._send(node, self.shared.answer(node, message))
            return
        now_ms = self._clock.boot_ms()
        for question in self.shared.answered(node, message.index):
            self._rounds.answer_time.add(now_ms - question.asked_ms)
            self._on_answer(question, message.support, now_ms)

    def _on_answer(self, question: Question, epoch: int, now_ms: int) -> None:
        for read, peer in question.parts:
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
        """Send and answer what needs neither the disk nor other groups, and leave the rest to the pump."""
        raw = replica.raw
        for message in raw.take_messages():
            add_to(self.outbox, replica, message)
        self._answer(replica, raw.take_read_states(), self._clock.boot_ms())
        if raw.reads_wait:
            self._rounds.want(replica)
        if replica.failed or raw.has_ready() or not self._hibernation.is_settled(replica):
            self._mark(replica)

    def _answer(self, replica: Replica, states: list[ReadState], now_ms: int) -> None:
        """These rounds are confirmed; others may begin in their place."""
        if states:
            replica.on_read_states(states, now_ms)
            replica.serve_confirmed()
        if wants_round(replica):
            self._rounds.want(replica)

    def _send(self, node: str, message: GroupMessage) -> None:
        self.outbox.setdefault(node, []).append(message)

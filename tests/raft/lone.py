"""A single replica driven by scripted messages, for testing individual responses."""

import random
from collections.abc import Sequence
from dataclasses import fields
from typing import Any

from raft import (
    Config,
    ConfState,
    Entry,
    EntryKind,
    HardState,
    MemoryLog,
    Message,
    MessageType,
    RawNode,
    Ready,
    Role,
    SnapshotMeta,
    decode_change,
)

CONFIG = {field.name for field in fields(Config)}


def entries_of(terms: Sequence[int], *, first: int = 1) -> list[Entry]:
    """Consecutive entries with these terms."""
    return [Entry(term, index, EntryKind.NORMAL, b"%d/%d" % (index, term)) for index, term in enumerate(terms, first)]


class Lone:
    """Replica 1 of a group. Its writes complete before each call returns, unless `slow_disk` is set."""

    def __init__(
        self,
        *,
        voters: tuple[int, ...] = (1, 2, 3),
        learners: tuple[int, ...] = (),
        terms: Sequence[int] = (),
        term: int | None = None,
        vote: int = 0,
        commit: int = 0,
        compacted: int = 0,
        seed: int = 1,
        barred: bool = False,
        **settings: Any,
    ) -> None:
        self.config = Config(**({"replica_id": 1, "election_ticks": 10, "heartbeat_ticks": 1} | settings))
        self.log = MemoryLog(conf_state=ConfState(voters=voters, learners=learners))
        self.log.append(entries_of(terms))
        self.log.set_hard_state(HardState(max([0, *terms]) if term is None else term, vote, commit))
        if compacted:
            self.log.offered = SnapshotMeta(compacted, self.log.term(compacted), ConfState(voters, learners))
            self.log.compact(compacted)
        self.now_ms = 0
        self.slow_disk = False
        self.writes: list[Ready] = []
        self.committed: list[Entry] = []
        self.readys: list[Ready] = []
        self.node = RawNode(self.config, self.log, random.Random(seed), applied=compacted, campaign_barred=barred)
        self.drain()

    # -- input

    def step(self, kind: MessageType, from_id: int = 2, *, term: int | None = None, **rest: Any) -> list[Message]:
        """Deliver one message and return the messages sent in response. `term` defaults to the replica's own."""
        message = Message(kind, to_id=1, from_id=from_id, term=self.node.term if term is None else term, **rest)
        self.node.step(message)
        return self.drain()

    def tick(self, count: int = 1) -> list[Message]:
        sent = []
        for _ in range(count):
            self.now_ms += self.config.tick_ms
            self.node.tick(self.now_ms)
            sent += self.drain()
        return sent

    def append(
        self, terms: Sequence[int], *, index: int, log_term: int, commit: int = 0, term: int | None = None
    ) -> list[Message]:
        """Deliver an append from leader 2 with entries of these terms."""
        entries = tuple(entries_of(terms, first=index + 1))
        return self.step(MessageType.APPEND, term=term, index=index, log_term=log_term, entries=entries, commit=commit)

    # -- output

    def drain(self) -> list[Message]:
        sent: list[Message] = []
        while self.node.has_ready() or (self.writes and not self.slow_disk):
            while self.node.has_ready():
                ready = self.node.ready()
                self.readys.append(ready)
                sent += ready.messages
                if ready.ack is not None:
                    self.writes.append(ready)
                self._apply(ready)
            if not self.slow_disk:
                sent += self.finish_writes()
        return sent

    def finish_writes(self, count: int | None = None) -> list[Message]:
        """Make the oldest `count` writes (default: all) durable and return the messages that waited for them."""
        sent: list[Message] = []
        for ready in self.writes[:count]:
            if ready.snapshot is not None:
                self.log.apply_snapshot(ready.snapshot)
            self.log.append(ready.entries)
            if ready.hard_state is not None:
                self.log.set_hard_state(ready.hard_state)
            assert ready.ack is not None
            sent += ready.after_append
            self.node.on_durable(ready.ack)
        del self.writes[:count]
        return sent

    def _apply(self, ready: Ready) -> None:
        for entry in ready.committed:
            if entry.kind == EntryKind.CONF_CHANGE:
                self.node.apply_conf_change(decode_change(entry.data))
            self.committed.append(entry)
            self.node.applied_to(entry.index)

    # -- shortcuts

    def become_candidate(self) -> list[Message]:
        assert self.node.campaign_without_prevote()
        return self.drain()

    def become_leader(self) -> list[Message]:
        """Win an election and return the messages sent on becoming leader."""
        self.become_candidate()
        sent: list[Message] = []
        for voter in self.node.conf_state.voters:
            if voter != 1 and self.node.role != Role.LEADER:
                sent += self.step(MessageType.VOTE_REPLY, voter)
        assert self.node.role == Role.LEADER
        return sent

    def acknowledge(self, from_id: int, index: int | None = None) -> list[Message]:
        """Deliver a peer's acknowledgement of the log up to `index` (default: the last index)."""
        return self.step(MessageType.APPEND_REPLY, from_id, index=self.node.last_index if index is None else index)

    def lead_with_commit(self) -> None:
        """Become leader, with the no-op committed and all peers replicating."""
        self.become_leader()
        for member in (*self.node.conf_state.voters, *self.node.conf_state.learners):
            if member != 1:
                self.acknowledge(member)
        assert self.node.commit == self.node.last_index

    def terms(self) -> list[int]:
        """The terms of all log entries, durable or not. The log must not be compacted."""
        log = self.node._core.log
        return [log.term(index) for index in range(1, log.last_index + 1)]


def only(messages: list[Message], kind: MessageType) -> list[Message]:
    return [message for message in messages if message.type == kind]

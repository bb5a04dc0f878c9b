"""Bounds the log entries that all groups together have sent to one node, or have read for apply (raft/gate.py).

A follower holds what it receives until its disk has taken it, and a node that returns is behind in every group at once.
It cannot stop reading, which would also stop heartbeats, so its leaders limit what they send. Its vitals say
how much it has room for. One that does not say is taken to have about their own budget.

Invariant: groups that wait for one destination go on in order. A batch of any size passes when nothing is pending.
Invariant: every wait ends. Bytes that a destination does not acknowledge stop counting after a while.
Invariant: a leader applies without waiting, since it has admitted those writes, and some are renewals.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from kvstore.base.health import Severity
from kvstore.base.limits import KIB
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.replica import Replica
from raft import NO_REPLICA

FREE_BYTES = 64 * KIB  # pending per group and destination; more needs a turn
FORGOTTEN_MS = 5_000  # the peer may have dropped its replica, or a merge may wait for a group behind this one
FORGOTTEN_FAILING_MS = 60_000  # a node with a stalled disk still holds the bytes

_Stream = tuple[int, int]  # a group, and the replica that it sends to or NO_REPLICA


@dataclass(slots=True)
class _Destination:
    used: int = 0  # at least the pending bytes
    sent_ms: dict[_Stream, int] = field(default_factory=dict)  # when each had its last turn
    waiting: dict[_Stream, int] = field(default_factory=dict)  # the size of each next batch, in order


class BatchGate:
    """One per node. `replicas` is the node's table, and `mark` schedules a replica for the next iteration."""

    def __init__(
        self, environment: Environment, replicas: Mapping[int, Replica], mark: Callable[[Replica], None]
    ) -> None:
        self._environment = environment
        self._replicas = replicas
        self._mark = mark
        self._destinations: dict[str, _Destination] = {}  # by node; this node's is for apply
        self._called: dict[_Stream, int] = {}  # whose turn has come, with the size
        self.is_crowded = False  # some group waits

    def admit(self, group: int, to_id: int, size: int) -> bool:
        """Implements `raft.gate.Admit` for a group."""
        replica, stream = self._replicas.get(group), (group, to_id)
        if replica is None or (to_id == NO_REPLICA and replica.is_leader):
            return True
        if (node := self._environment.node if to_id == NO_REPLICA else replica.node_of.get(to_id)) is None:
            return True  # the message will be dropped
        if (destination := self._destinations.get(node)) is None:
            destination = self._destinations[node] = _Destination()
        if self._called.pop(stream, None) is None:
            if not destination.waiting and not self._fits(node, destination, size):
                self._count(node, destination)
            if destination.waiting or not self._fits(node, destination, size):
                destination.waiting[stream], self.is_crowded = size, True
                return False
            destination.used += size
        destination.sent_ms[stream] = self._environment.clock.boot_ms()
        return True

    def end_iteration(self) -> None:
        """Call once the marked replicas have had their Ready. A turn that was not used has lapsed."""
        self._called.clear()

    def call_next(self) -> None:
        """Resume the groups for which there is room now."""
        for node, destination in self._destinations.items():
            if destination.waiting:
                self._count(node, destination)
            while destination.waiting:
                (group, to_id), size = next(iter(destination.waiting.items()))
                if not self._fits(node, destination, size):
                    break
                del destination.waiting[group, to_id]
                if (replica := self._replicas.get(group)) is not None:
                    self._called[group, to_id] = size
                    destination.used += size
                    destination.sent_ms[group, to_id] = self._environment.clock.boot_ms()
                    replica.raw.release_batches(to_id)
                    self._mark(replica)
        self.is_crowded = any(one.waiting for one in self._destinations.values())

    def tick(self) -> None:
        for node, destination in list(self._destinations.items()):
            if not destination.waiting:
                self._count(node, destination)
                if not destination.sent_ms:
                    del self._destinations[node]
        if self.is_crowded:
            self.call_next()

    def _fits(self, node: str, destination: _Destination, size: int) -> bool:
        if not destination.used:
            return True
        environment = self._environment
        memory, peers = environment.memory, environment.health.peers
        if node == environment.node:
            senders, room = 1, memory.batch_room
        else:
            senders, room = max(1, len(peers)), peers[node].batch_room if node in peers else 0
        return destination.used + size <= min(room or memory.batch_bytes_max, memory.batch_bytes_max) // senders

    def _count(self, node: str, destination: _Destination) -> None:
        environment = self._environment
        health = environment.health
        severity = health.record.severity if node == environment.node else health.severity_of(node)
        counted_ms = FORGOTTEN_FAILING_MS if severity == Severity.FAILING else FORGOTTEN_MS
        oldest_ms = environment.clock.boot_ms() - counted_ms
        destination.used = 0
        for stream, sent_ms in list(destination.sent_ms.items()):
            replica = self._replicas.get(stream[0])
            pending = 0 if replica is None or sent_ms < oldest_ms else replica.raw.pending_bytes(stream[1])
            if size := pending + self._called.get(stream, 0):
                destination.used += size
            else:
                del destination.sent_ms[stream]

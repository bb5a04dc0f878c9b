"""Checks cluster-wide invariants after each Ready loop iteration, by reading node state directly.

Violations are reported under these names:

    two-leaders  a shard has at most one leader per term
    state        replicas at the same applied index agree on position, revision, timestamp, floor, sessions,
                 descriptor, members, settings, rules, locks, history index and timer checkpoint; all records, planes,
                 history blocks and stored results are compared periodically
    consistency  the store's own consistency check finds no hash mismatch
    ranges       the newest descriptors cover each keyspace without gaps or overlaps; ranges on a node do not
                 overlap; a descriptor's epoch and index determine its range and members
    risen        a removed replica never reappears: a node's replica ids for a shard only increase
    verdict      a voter that has not followed its leader for ten seconds is named by the store's verdict
    bounds       every queue stays within its limit; the backlogs that admission counts equal the queued requests
"""

import asyncio
import hashlib
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import cast

import msgspec

from jepsen.sim.cluster import CHECKER_TASK_PREFIX, SimCluster
from jepsen.sim.node import SimNode
from jepsen.sim.ranges import Broken, Ranges
from jepsen.sim.verdicts import Stragglers
from kvstore.base.errors import DamagedRecord
from kvstore.base.limits import CLIENT_FRAMES_MAX, PENDING_READS_MAX, STAGED_BYTES_MAX, UNCOMMITTED_BYTES_MAX
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.replica.replica import Replica
from kvstore.server.state.session import encode_session
from kvstore.storage import records
from kvstore.storage.keys import LogKind, log_key
from kvstore.storage.planes import PLANES, block_bounds
from raft import Role

LOOK_SECONDS = 1.0
HISTORY_EVERY = 8
"""History blocks are many and immutable, so they are compared only at multiples of this index, and at the end."""
SCAN_KEYS = 100_000
SCAN_BYTES = 1 << 30
TASKS_MAX = 1_000
"""Total over all processes: a few dozen per node and a few per client."""


class InvariantChecker:
    """Observes all nodes. `check` raises the first violation."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._broken: Broken | None = None
        self._stragglers = Stragglers(cluster)
        self._suspended = False
        self._mismatches: dict[SimNode, int] = {}  # that were found while suspended
        self.digests = 0  # compared
        self.states = 0
        self._forget()
        cluster.on_node = self._on_node

    def _forget(self) -> None:
        self._ranges = Ranges()
        self._leaders: dict[tuple[int, int], int] = {}  # (shard, term) -> replica id
        self._states: dict[tuple[int, int], tuple[object, str]] = {}  # (shard, index) -> (state, node)
        self._applied: dict[Replica, int] = {}  # at the last check
        self._digests: dict[tuple[int, int, bool], tuple[str, str]] = {}  # (shard, index, history) -> (digest, node)
        self._buried: dict[tuple[str, int, int], int] = {}  # (node id, rollbacks, shard) -> last removed replica id

    def suspend(self) -> None:
        """For a rollback, after which a shard can have two histories."""
        self._suspended = True

    def resume(self) -> None:
        """Take the present for the only history."""
        self._suspended = False
        self._forget()
        for name, replica in self._cluster.replicas():
            node = self._cluster.machines[name].node
            assert node is not None
            self._mismatches[node] = node.metrics.consistency_mismatches
            if replica.state is not None:
                self._ranges.see(name, replica.state.descriptor, replica.state.applied_index)

    def check(self) -> None:
        """Raises Broken."""
        if self._broken is not None:
            raise self._broken

    def _note(self, broken: Broken) -> None:
        self._broken = self._broken or broken
        self._cluster.on_broken()

    def _on_node(self, name: str, node: SimNode) -> None:
        process = self._cluster.machines[name].process
        assert process is not None
        process.spawn(self._after_each_iteration(name, node), f"{CHECKER_TASK_PREFIX}{name}")
        process.spawn(self._periodically(name, node), f"{CHECKER_TASK_PREFIX}{name}")

    async def _after_each_iteration(self, name: str, node: SimNode) -> None:
        def look() -> bool:
            try:
                if not self._suspended:
                    self._look(name, node)
            except Broken as error:
                self._note(error)
            return self._broken is None

        _Looker(node.multiraft, look).set_result(None)

    async def _periodically(self, name: str, node: SimNode) -> None:
        """Compare records and sessions of the replicas that have changed."""
        looked: dict[Replica, int] = {}
        while self._broken is None and not node.stopping:
            if why := _miscounted_backlog(node):
                self._note(Broken("bounds", f"{why} on {name}"))
            for replica in () if self._suspended else list(node.multiraft.core.replicas.values()):
                state = replica.state
                if state is not None and looked.get(replica) != state.applied_index and not replica.failed:
                    looked[replica] = state.applied_index
                    try:
                        self.compare(name, node, replica, history=state.applied_index % HISTORY_EVERY == 0)
                    except Broken as error:
                        self._note(error)
            try:
                if self._cluster.serving[:1] == [name]:
                    self._stragglers.check()
            except Broken as error:
                self._note(error)
            await asyncio.sleep(LOOK_SECONDS)

    def _look(self, name: str, node: SimNode) -> None:
        core, machine = node.multiraft.core, self._cluster.machines[name]
        if node.metrics.consistency_mismatches > self._mismatches.get(node, 0):
            raise Broken("consistency", f"{name} found different hashes: {node.admin.consistency.findings()}")
        for group, buried in core.tombstones.items():
            place = node.net.node, machine.rollbacks, group
            if buried > self._buried.get(place, 0) and self._is_durable(name, group, buried):
                self._buried[place] = buried
        if findings := node.multiraft.environment.disk_health.findings:
            machine.reported = machine.reported or findings[0].detail
        ranges_changed = False
        for replica in core.replicas.values():
            raw, state = replica.raw, replica.state
            if raw.role == Role.LEADER:
                leader = self._leaders.setdefault((replica.group, raw.term), replica.replica_id)
                if leader != replica.replica_id:
                    raise Broken(
                        "two-leaders", f"shard {replica.group}, term {raw.term}: {leader}, {replica.replica_id}"
                    )
            if replica not in self._applied:
                self._applied[replica] = -1
                buried = self._buried.get((node.net.node, machine.rollbacks, replica.group), 0)
                if buried >= replica.replica_id:
                    raise Broken("risen", f"replica {replica.replica_id} of shard {replica.group} on {name}")
            if state is None or replica.failed or self._applied[replica] == state.applied_index:
                continue
            self._applied[replica] = state.applied_index
            self._same_state(name, replica)
            target = None if state.merging is None else state.merging.target
            self._ranges.freeze(replica.group, state.applied_index, target)
            ranges_changed |= self._ranges.see(name, state.descriptor, state.applied_index)
        if ranges_changed:
            self._ranges.check()
            self._ranges.check_node(name, [one.state.descriptor for one in core.replicas.values() if one.state])

    def _is_durable(self, name: str, group: int, buried: int) -> bool:
        """Whether the tombstone, or a later replica, is durable. Until then, a crash may undo it."""
        key = log_key(group, LogKind.REPLICA_IDENTITY)
        raw = self._cluster.machines[name].disk.durable_log(key)
        if raw is None or not records.is_sound(key, raw):
            return False
        identity = records.decode_identity(key, raw)
        return identity.tombstone or identity.replica_id > buried

    def _same_state(self, name: str, replica: Replica) -> None:
        state = replica.state
        assert state is not None
        seen = (
            state.applied_term,
            state.revision,
            state.stamp,
            state.floor,
            state.session_count,
            state.answer_count,
            state.sessions.executed.size,
            state.descriptor,
            state.conf_state,
            state.settings,
            state.rules,
            state.history,
            state.timers.meta,
            state.timers_stamp,
            state.locks.meta,
            state.leases.meta,
        )
        key = replica.group, state.applied_index
        before, other = self._states.setdefault(key, (seen, name))
        self.states += other != name
        if before != seen:
            raise Broken("state", f"shard {key[0]} at {key[1]}: {before} on {other}, {seen} on {name}")

    def compare(self, name: str, node: SimNode, replica: Replica, *, history: bool = True) -> None:
        """Compare the replica's full state with another's at the same index. Raises Broken."""
        state = replica.state
        assert state is not None
        try:
            digest = _digest(node, replica, history=history)
        except DamagedRecord:
            return  # the store detects the corruption when it reads the record
        key = replica.group, state.applied_index, history
        before, other = self._digests.setdefault(key, (digest, name))
        self.digests += other != name
        if before != digest:
            raise Broken("state", f"shard {key[0]} at {key[1]}: {other} and {name} hold different records or sessions")

    def check_bounds(self) -> None:
        """Raises Broken."""
        for name, replica in self._cluster.replicas():
            proposals, reads = replica.proposals, replica.reads
            for what, size, bound in (
                ("staged bytes", proposals.staged_bytes, STAGED_BYTES_MAX),
                ("proposed entries", len(proposals.proposed), CLIENT_FRAMES_MAX),
                ("waiting reads", len(reads.waiting), PENDING_READS_MAX),
                ("log bytes", replica.log.bytes_behind(replica.raw.commit), UNCOMMITTED_BYTES_MAX),
            ):
                if size > bound:
                    raise Broken("bounds", f"{what} of shard {replica.group} on {name}: {size}, limit {bound}")
        loop, tasks = self._cluster.loop, asyncio.all_tasks()
        for process in loop.suspended if len(tasks) > TASKS_MAX else ():
            if process.dead:  # a killed node's tasks stay in the loop until the run ends
                tasks.difference_update(loop.tasks_of(process))
        if len(tasks) > TASKS_MAX:
            raise Broken("bounds", f"{len(tasks)} tasks")


class _Looker:
    """Poses as a future waiting for MultiRaft's next iteration, so that checks run inline without an extra callback."""

    def __init__(self, multiraft: MultiRaft, look: Callable[[], bool]) -> None:
        """`look` returns whether to keep checking."""
        self._multiraft = multiraft
        self._look = look

    def done(self) -> bool:
        return False

    def set_result(self, _: None) -> None:
        if self._look():
            self._multiraft._watchers.append(cast("asyncio.Future[None]", self))


def contents(cluster: SimCluster) -> dict[int, dict[str, tuple[int, str]]]:
    """The applied index and the digest of each serving replica, by shard and node. An unreadable one has no digest."""
    found: dict[int, dict[str, tuple[int, str]]] = {}
    for name, replica in cluster.replicas():
        node, content = cluster.machines[name].node, (0, "")
        if node is not None and replica.state is not None:
            with suppress(DamagedRecord):
                content = replica.state.applied_index, _digest(node, replica, history=True)
        found.setdefault(replica.group, {})[name] = content
    return found


def _miscounted_backlog(node: SimNode) -> str | None:
    """Cost that is never released would refuse writes forever."""
    total = 0
    for replica in node.multiraft.core.replicas.values():
        proposals = replica.proposals
        if proposals.backlog.cost and not proposals.staged and not proposals.proposed:
            return f"shard {replica.group} has no requests but a backlog of {proposals.backlog.cost}"
        total += proposals.backlog.charge if proposals.backlog.keyspace >= 0 else 0
    counted = node.multiraft.environment.memory.writes.used
    return None if counted == total else f"the node's backlog is {counted} but its shards have {total}"


def _digest(node: SimNode, replica: Replica, *, history: bool) -> str:
    """Raises DamagedRecord."""
    state = replica.state
    assert state is not None
    ranges = [(plane + state.descriptor.start, plane + state.descriptor.end) for plane in (b"", *PLANES)]
    if history and state.history is not None:
        ranges += [block_bounds(*blocks) for blocks in state.history.blocks()]
    digest = hashlib.sha256()
    for bounds in ranges:
        found, more = node.multiraft.environment.state_store.scan(*bounds, limit=SCAN_KEYS, bytes_max=SCAN_BYTES)
        assert not more
        digest.update(msgspec.msgpack.encode(found))
    for session_id, session in sorted(_sessions(replica)):
        digest.update(session_id + session)
    return digest.hexdigest()


def _sessions(replica: Replica) -> Iterable[tuple[bytes, bytes]]:
    assert replica.state is not None
    table = replica.state._sessions.table  # private, since only this check needs it
    return ((session_id, encode_session(session)) for session_id, session in table.items())

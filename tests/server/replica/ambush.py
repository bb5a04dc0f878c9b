"""Targets crashes at specific steps of splits, merges, snapshots and replica deletion, by inspecting node state.

Invariant: the step is read at the moment of the crash, so every counted step was really interrupted.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence

from kvstore.server.replica.replica import Replica
from kvstore.server.state.command import Split, decode_payload
from raft import EntryKind
from tests.server.replica.world import SimNode

WAIT_SECONDS = 1.0
LOOK_SECONDS = 0.0005
"""Half the commit latency, so that polling misses no step that waits for the disk."""
ENTRIES_BYTES_MAX = 1 << 20


def _awaits_split(node: SimNode) -> bool:
    """Whether a log on this node holds an unapplied split."""
    return any(_holds_split(replica) for replica in node.multiraft.core.replicas.values())


def _holds_split(replica: Replica) -> bool:
    state, high = replica.state, replica.log.last_index() + 1
    if state is None or state.applied_index + 1 >= high:
        return False
    entries = replica.log.entries(low=state.applied_index + 1, high=high, bytes_max=ENTRIES_BYTES_MAX)
    payloads = [decode_payload(entry.data) for entry in entries if entry.data and entry.kind is EntryKind.NORMAL]
    return any(isinstance(payload.admin_command, Split) for payload in payloads)


def _has_unflushed_child(node: SimNode) -> bool:
    flushed = node.states.shards()
    return any(
        replica.state is not None and replica.log.identity.parent and replica.group not in flushed
        for replica in node.multiraft.core.replicas.values()
    )


def _has_unflushed_whole(node: SimNode) -> bool:
    return bool(node.multiraft.lifecycle.merge_apply.to_drop())


def _destroys(node: SimNode) -> bool:
    """Whether a replica's tombstone is durable while its data still exists."""
    multiraft = node.multiraft
    return any(
        group in multiraft.core.tombstones and group not in multiraft.snapshots.incoming
        for group in node.states.incomplete()
    )


def _outruns_log(node: SimNode) -> bool:
    """Whether a snapshot is complete on disk while the durable log still ends before its index."""
    flushed = node.states.shards()
    return any(
        replica.group in flushed and replica.raw.durable_index < flushed[replica.group].applied_index
        for replica in node.multiraft.core.replicas.values()
        if replica.state is not None
    )


STEPS: Mapping[str, Callable[[SimNode], bool]] = {
    "split in the log": _awaits_split,
    "split applied": _has_unflushed_child,
    "split being flushed": lambda node: node.multiraft.flusher.in_flight and _has_unflushed_child(node),
    "frozen for a merge": lambda node: bool(node.multiraft.core.frozen),
    "taken in": _has_unflushed_whole,
    "merge being flushed": lambda node: node.multiraft.flusher.in_flight and _has_unflushed_whole(node),
    "snapshot being installed": lambda node: bool(node.multiraft.snapshots.incoming),
    "snapshot before its log": _outruns_log,
    "being destroyed": _destroys,
}


class Ambush:
    """Crash targeting for one storm.

    `aim` names the step. `crash` is the storm's crash function, which calls `note`.
    """

    def __init__(self, aim: str, rng: random.Random, crash: Callable[[SimNode], Awaitable[None]]) -> None:
        self.aim = aim
        self.struck: Counter[str] = Counter()  # crashes by step
        self._rng = rng
        self._crash = crash

    @property
    def has_struck(self) -> bool:
        return self.struck[self.aim] > 0

    def note(self, node: SimNode) -> None:
        """Record the steps that the node is in as it crashes."""
        self.struck.update(step for step, is_at in STEPS.items() if is_at(node))

    async def strike(self, nodes: Collection[SimNode]) -> None:
        """Crash a node during the operation just started, and restart it soon. Does nothing if a node is down."""
        if not all(node.running for node in nodes):
            return
        victim = await self._victim(list(nodes))
        await self._crash(victim)
        await asyncio.sleep(self._rng.uniform(0, 0.5))
        await victim.boot()

    async def _victim(self, nodes: Sequence[SimNode]) -> SimNode:
        """Usually pick a node that soon reaches the target step, if any. Sometimes pick any node at a random moment."""
        if self._rng.random() < 0.3:
            await asyncio.sleep(self._rng.choice((0.0, 0.005, 0.03)) * self._rng.random())
            return self._rng.choice(nodes)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + WAIT_SECONDS
        there: list[SimNode] = []
        while not there and loop.time() < deadline:
            await asyncio.sleep(LOOK_SECONDS)
            there = [node for node in nodes if STEPS[self.aim](node)]
        return self._rng.choice(there or nodes)

"""Every fault that `--nemesis` accepts, with its description, its group and the injectors that implement it.

Invariant: an injector implements exactly the faults listed for it here; `register` checks this on import.
Invariant: registries and groups keep the injector's own order, because seeds select faults by position.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Literal, Protocol

Injector = Literal["real", "sim"]


@dataclass(frozen=True, slots=True)
class FaultSpec:
    description: str
    group: Literal["partition", "disk", "copies"] | None = None
    only: Injector | None = None  # None if both injectors implement it
    permanent: bool = False  # `--permanent` accepts it: its classes have `inject_on`


CATALOGUE = {
    "kill": FaultSpec("Kill a minority of the nodes, then restart them.", permanent=True),
    "kill-often": FaultSpec("Kill and restart a minority repeatedly.", only="sim", permanent=True),
    "kill-all": FaultSpec("Kill all nodes at once, then restart them."),
    "kill-placement": FaultSpec("Kill the meta leader, which runs the placement driver."),
    "kill-voter": FaultSpec("Isolate a leader, then crash its successor's voters.", only="sim"),
    "pause": FaultSpec("Suspend a minority of the nodes, as SIGSTOP does.", permanent=True),
    "restart": FaultSpec("Restart nodes gracefully."),
    "clock": FaultSpec("Shift a node's wall clock by up to an hour.", permanent=True),
    "wipe": FaultSpec("Erase a node's disk.", group="disk"),
    "bit-flip": FaultSpec("Flip a bit in a live page, or bits in simulated records.", group="disk"),
    "bad-page": FaultSpec("Zero, misplace or revert a page, so that records vanish or reappear.", group="disk"),
    "bad-record": FaultSpec("Corrupt one record of a shard that has no other replica.", only="sim"),
    "truncate": FaultSpec("Truncate a data file.", group="disk", only="real"),
    "disk-full": FaultSpec("Fill a disk, then free the space.", group="disk", permanent=True),
    "disk-over-full": FaultSpec("Fail a commit with ENOSPC; the node must exit.", group="disk", only="sim"),
    "slow-fsync": FaultSpec("Delay fsync on one node or all.", group="disk", only="real", permanent=True),
    "slow-disk": FaultSpec("Delay disk writes on one node or all.", group="disk", only="sim", permanent=True),
    "stall-log": FaultSpec("Hang the syncs of a node's log.", permanent=True),
    "stall-state": FaultSpec("Hang the syncs of a node's state file, while its log syncs.", permanent=True),
    "failed-fsync": FaultSpec("Fail fsync; the node must exit.", group="disk"),
    "lost-writes": FaultSpec("Cut the power, discarding unsynced writes.", group="disk", only="real"),
    "partition-one": FaultSpec("Isolate one node.", group="partition", permanent=True),
    "partition-halves": FaultSpec("Separate a minority from the majority.", group="partition"),
    "partition-leader": FaultSpec("Isolate a shard's leader.", group="partition"),
    "partition-ring": FaultSpec("Let each node reach only its neighbours in a ring.", group="partition"),
    "partition-bridge": FaultSpec("Separate two groups that both reach one node.", group="partition"),
    "partition-one-way": FaultSpec("Drop one node's incoming or outgoing traffic.", group="partition", permanent=True),
    "partition-clients": FaultSpec("Separate the clients from one or more nodes.", group="partition"),
    "cut-link": FaultSpec("Cut one link between two nodes, in one direction or both.", permanent=True),
    "flapping": FaultSpec("Isolate and reconnect one node repeatedly.", group="partition", permanent=True),
    "vanish": FaultSpec("Kill a host without closing connections (--net netns).", only="real"),
    "slow": FaultSpec("Add latency to links.", permanent=True),
    "lossy": FaultSpec("Drop a fraction of the packets.", permanent=True),
    "transfer": FaultSpec("Transfer a shard's leadership."),
    "split": FaultSpec("Split a shard."),
    "merge": FaultSpec("Merge two adjacent shards."),
    "scatter": FaultSpec("Spread all replicas and leaders over the nodes.", only="sim"),
    "move": FaultSpec("Move a replica to another node."),
    "drain": FaultSpec("Drain a node, then return it to service."),
    "membership": FaultSpec("Add a node, then remove one."),
    "lose-node": FaultSpec("Kill a node permanently, await repair, then replace it.", only="real"),
    "kill-for-ever": FaultSpec("Kill a node permanently and add a replacement.", only="sim"),
    "rollback-one": FaultSpec("Restore one node's directory from an older copy.", group="copies", only="sim"),
    "rollback-majority": FaultSpec("Restore most directories, from different moments.", group="copies", only="sim"),
    "rollback-all": FaultSpec("Restore all directories, from different moments.", group="copies", only="sim"),
    "clone": FaultSpec("Start a copy of a running node at another address.", group="copies", only="sim"),
    "empty": FaultSpec("Restart a node on an empty directory, with its usual flags.", group="copies", only="sim"),
}
COPIES = tuple(name for name, spec in CATALOGUE.items() if spec.group == "copies")
"""Real nodes meet these in the rounds of jepsen/damage."""
UNGROUPED = {("sim", "flapping"), ("sim", "bad-page")}
"""Exceptions to the groups above. Adding a fault to a group would change the runs that existing seeds produce."""
BY_NAME_ONLY = ("stall-log", "stall-state", "cut-link", "bad-record")
"""Not even in `all`, for the same reason. Nor are COPIES."""


class Named(Protocol):
    name: str


def descriptions(injector: Injector) -> dict[str, str]:
    """Return the injector's faults by name."""
    return {name: spec.description for name, spec in CATALOGUE.items() if spec.only in (None, injector)}


def register[F: Named](injector: Injector, classes: Sequence[type[F]]) -> dict[str, type[F]]:
    """Index an injector's classes by fault name. Raises ValueError unless they match the catalogue."""
    names = [cls.name for cls in classes]
    duplicates = {name for name in names if names.count(name) > 1}
    if wrong := duplicates | (set(names) ^ set(descriptions(injector))):
        raise ValueError(f"{injector} faults need one class and one catalogue entry each: {', '.join(sorted(wrong))}")
    return dict(zip(names, classes, strict=True))


def groups(injector: Injector, names: Collection[str]) -> dict[str, tuple[str, ...]]:
    """Return the members of each group, in the order of `names`."""

    def members(group: str) -> tuple[str, ...]:
        return tuple(name for name in names if CATALOGUE[name].group == group and (injector, name) not in UNGROUPED)

    every = tuple(name for name in names if name not in BY_NAME_ONLY + COPIES)
    named = {group: found for group in ("partition", "disk", "copies") if (found := members(group))}
    return {"none": (), **named, "all": every}


def permanent(injector: Injector) -> tuple[str, ...]:
    """Return the faults that the injector can leave on a node permanently."""
    return tuple(name for name in descriptions(injector) if CATALOGUE[name].permanent)

"""The nemeses, by the names that `--nemesis` takes."""

from __future__ import annotations

from jepsen.real.nemeses.administration import (
    Drain,
    KillPlacement,
    LoseNode,
    Membership,
    Merge,
    Move,
    Split,
    Transfer,
)
from jepsen.real.nemeses.base import Nemesis
from jepsen.real.nemeses.network import (
    Flapping,
    Lossy,
    PartitionBridge,
    PartitionClients,
    PartitionHalves,
    PartitionLeader,
    PartitionOne,
    PartitionOneWay,
    PartitionRing,
    Slow,
    Vanish,
)
from jepsen.real.nemeses.processes import Clock, Kill, KillAll, Pause, Restart
from jepsen.real.nemeses.storage import BitFlip, DiskFull, FailedFsync, LostWrites, SlowFsync, Truncate, Wipe

NEMESES: dict[str, type[Nemesis]] = {
    one.name: one
    for one in (
        Kill,
        KillAll,
        KillPlacement,
        Pause,
        Restart,
        Clock,
        Wipe,
        BitFlip,
        Truncate,
        DiskFull,
        SlowFsync,
        FailedFsync,
        LostWrites,
        PartitionOne,
        PartitionHalves,
        PartitionLeader,
        PartitionRing,
        PartitionBridge,
        PartitionOneWay,
        PartitionClients,
        Flapping,
        Vanish,
        Slow,
        Lossy,
        Transfer,
        Split,
        Merge,
        Move,
        Drain,
        Membership,
        LoseNode,
    )
}
PARTITIONS = tuple(name for name in NEMESES if name.startswith(("partition", Flapping.name)))
DISKS = tuple(one.name for one in (Wipe, BitFlip, Truncate, DiskFull, SlowFsync, FailedFsync, LostWrites))
GROUPS = {"none": (), "partition": PARTITIONS, "disk": DISKS, "all": tuple(NEMESES)}
"""Names that stand for several."""

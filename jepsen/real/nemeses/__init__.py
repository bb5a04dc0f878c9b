"""Implements the fault catalogue for real processes. Read base.py first for the interface and its invariants.

To add a fault, subclass Nemesis and list it below and in jepsen/faults/catalogue.py.
"""

from jepsen.faults import catalogue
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
    CutLink,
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
from jepsen.real.nemeses.storage import (
    BadPage,
    BitFlip,
    DiskFull,
    FailedFsync,
    LostWrites,
    SlowFsync,
    StallLog,
    StallState,
    Truncate,
    Wipe,
)

NEMESES: dict[str, type[Nemesis]] = catalogue.register(
    "real",
    (
        Kill,
        KillAll,
        KillPlacement,
        Pause,
        Restart,
        Clock,
        Wipe,
        BitFlip,
        BadPage,
        Truncate,
        DiskFull,
        SlowFsync,
        FailedFsync,
        LostWrites,
        StallLog,
        StallState,
        PartitionOne,
        PartitionHalves,
        PartitionLeader,
        PartitionRing,
        PartitionBridge,
        PartitionOneWay,
        PartitionClients,
        CutLink,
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
    ),
)
GROUPS = catalogue.groups("real", NEMESES)

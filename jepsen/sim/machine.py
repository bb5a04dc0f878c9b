"""A simulated machine: a disk, clocks, and the node currently running on it, if any.

Invariant: the disk and the clocks outlive the processes.
"""

import asyncio

from jepsen.memory.stores import MemoryDisk
from jepsen.sim.images import Image
from jepsen.sim.latency_model import Chance, Pair
from jepsen.sim.loop import Process
from jepsen.sim.node import SimClock, SimNode
from kvstore.server.meta.replacement import Membership

DISK_BYTES = 100 << 30
FULL_BYTES = 600 << 20
"""Free space on a disk that counts as full."""

LIVES_PER_BOOT = 5  # so that most starts know how long the node was down, and some do not


class Machine:
    """The machine of one node."""

    def __init__(self, name: str, address: str, chance: Chance, clock: SimClock, *, joins: bool) -> None:
        """`joins`: the node joins an existing cluster instead of bootstrapping it."""
        self.name = name
        self.address = address
        self.clock = clock
        self.joins = joins
        self.disk_seconds = (0.0005, 0.002)
        self.disk = self._new_disk(chance)
        self.membership: Membership | None = None  # the MEMBER file
        self.lives = 0
        self.process: Process | None = None  # running or paused
        self.node: SimNode | None = None
        self.starting: asyncio.Task[None] | None = None
        self.silence: list[Pair] = []  # link cuts that simulate a pause
        self.full = False  # the disk is nearly full
        self.may_end = False  # an exit is expected, because of a fatal fault
        self.may_be_refused = False  # an exit with StartRefused is expected
        self.stopped = False  # the process has stopped and is about to exit
        self.damaged = False  # a fault has corrupted its files
        self.reported = ""  # the first damage that one of its nodes has found
        self.retired = False  # permanently removed
        self.is_copy = False  # it runs a copy of another machine's directory, and is no part of the cluster
        self.set_aside = 0  # directories that its nodes have set aside
        self.rollbacks = 0
        self._chance = chance

    def _new_disk(self, chance: Chance) -> MemoryDisk:
        return MemoryDisk(latency=lambda: chance.between((self.name, "disk"), self.disk_seconds))

    def wipe(self) -> None:
        """Replace the disk with an empty one."""
        assert self.process is None
        self.disk = self._new_disk(self._chance)
        self.membership = None

    def image(self) -> Image:
        return Image.of(self.disk, self.membership)

    def restore(self, image: Image) -> None:
        """Replace the disk with a copy."""
        self.wipe()
        image.fill(self.disk)
        self.membership = image.membership
        self.rollbacks += 1

    @property
    def boot_id(self) -> str:
        return f"{self.name}.{self.lives // LIVES_PER_BOOT}"

    @property
    def may_lack_horizon(self) -> bool:
        """Whether its next process may be unable to tell how long the node was down, as after a reboot."""
        was_cut_short = self.starting is not None and (not self.starting.done() or self.starting.cancelled())
        return (self.lives + 1) % LIVES_PER_BOOT == 0 or was_cut_short or self.damaged or self.rollbacks > 0

    @property
    def node_id(self) -> str:
        """The id in its directory, or an empty string."""
        return "" if self.membership is None else self.membership.node

    @property
    def exit(self) -> BaseException | None:
        """Why its process would have exited by now."""
        assert self.node is not None and self.starting is not None
        for end in (self.starting, self.node.fatal):
            if end.done() and not end.cancelled() and (error := end.exception() or end.result()):
                return error
        return None

    def space(self) -> tuple[int, int]:
        """(free, total) bytes."""
        return FULL_BYTES if self.full else DISK_BYTES, DISK_BYTES

    @property
    def running(self) -> bool:
        return self.process is not None

    @property
    def serves(self) -> bool:
        """Whether the node has finished starting and is neither paused nor stopped."""
        process, starting = self.process, self.starting
        if process is None or process.paused or self.stopped or starting is None or not starting.done():
            return False
        return not starting.cancelled() and starting.exception() is None

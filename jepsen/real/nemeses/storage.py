"""Disk faults: wipes, corruption, truncation, full disks, slow, stalled or failed fsync, and power loss.

Restoring an old disk image is not injected: Raft does not tolerate a node that silently forgets a vote or an
acknowledged entry.
"""

import asyncio
import os
import shutil
from collections.abc import Awaitable, Callable

from jepsen.damage.inject import Damager, File, Harm, paused
from jepsen.damage.scrub_watch import ScrubWatch, unrepaired
from jepsen.real import disk, preload
from jepsen.real.cluster import Cluster, ClusterError, until
from jepsen.real.nemeses.base import WHOLE_SECONDS_MAX, Attack, Nemesis

END_SECONDS_MAX = 20.0
"""How long a node may take to exit after a fatal error."""
REFUSED_EXIT_CODE = 2  # the systemd unit does not restart a node after it
CRASHES_MAX = 2  # on one damage
FOLDERS = ("log", "state")
SCRUB_SECONDS = 3
MIB = 1 << 20
FULL_BYTES = (600 * MIB, 100 * MIB, 0)
"""Free space to leave: below the node's minimum, below its reserve, or none (the node exits)."""


class Loss(Nemesis):
    """Stops a node and destroys data. If it cannot recover, it rejoins empty under the same name."""

    takes_nodes = True

    def __init__(self, attack: Attack) -> None:
        super().__init__(attack)
        self._down: list[str] = []

    def lose(self, name: str) -> object:
        """Destroy data on a stopped node. Return details for the history, or None if there was no data."""
        raise NotImplementedError

    def among(self) -> list[str] | None:
        """Return the eligible nodes, or None for all."""
        return None

    async def inject(self) -> object:
        self._down = self.attack.lose(self.among())
        lost = None
        for name in self._down:
            await self.cluster.kill(name)
            what = self.lose(name)
            lost = None if what is None else [name, what]
        return lost

    async def heal(self) -> None:
        down, self._down = self._down, []
        for name in down:
            await start_or_replace(self.cluster, name)
        await self.attack.regain(down)


class Wipe(Loss):
    """Erases a node's data. The node rejoins as a new member under the same name."""

    name = "wipe"
    seconds = (0.5, 3.0)

    def lose(self, name: str) -> object:
        shutil.rmtree(self.cluster.nodes[name].data)
        return "all"


class Truncate(Loss):
    name = "truncate"
    seconds = (0.0, 2.0)

    def among(self) -> list[str] | None:
        return [self.attack.damaged_node(self.cluster.names)]

    def lose(self, name: str) -> object:
        folder = self.cluster.nodes[name].data / self.rng.choice(FOLDERS)
        path = self.rng.choice([folder / "data.mdb", *sorted(folder.glob("journal-*"))])
        size = int(path.stat().st_size * self.rng.uniform(0.1, 0.95))
        os.truncate(path, size)
        return [path.parent.name, size]


class Damage(Nemesis):
    """Damages one live page of a running or killed node, and waits until the node has repaired it.

    It hits only one node per run: if damage went unnoticed, two nodes could otherwise lose the same record.
    """

    seconds = (0.0, 2.0)
    takes_nodes = True
    harms: tuple[Harm, ...] = ()

    def __init__(self, attack: Attack) -> None:
        super().__init__(attack)
        self._hit: list[str] = []
        self._damager: Damager | None = None
        self._file = File.STATE
        self._running = False

    def prepare(self) -> str | None:
        self.cluster.add_flag(f"--scrub-seconds={SCRUB_SECONDS}")
        return None

    async def inject(self) -> object:
        self._hit = self.attack.lose([self.attack.damaged_node(self.cluster.names)])
        if not self._hit:
            return None
        node = self.cluster.nodes[self._hit[0]]
        damager = self._damager = self._damager or Damager(node.data)
        self._file, self._running = self.rng.choice(list(File)), self.rng.random() < 0.5
        harms = self.rng.sample(self.harms, len(self.harms))
        if harms[0] is Harm.LOST_WRITE:
            await asyncio.to_thread(damager.remember)
            await asyncio.sleep(self.rng.uniform(0.0, 3.0))
        if self._running and not node.crashed:
            node.wanted = False  # LMDB may crash on the damage
        else:
            await self.cluster.kill(node.name)

        def damage() -> str | None:
            with paused(node.pid if node.running else None):
                return next((str(one) for harm in harms if (one := damager.damage(self.rng, self._file, harm))), None)

        what = await asyncio.to_thread(damage)
        return None if what is None else [node.name, "running" if self._running else "killed", what]

    async def heal(self) -> None:
        hit, self._hit = self._hit, []
        for name in hit:
            if self._file is File.JOURNAL:  # only a start reads it
                await self.cluster.kill(name)
            await self._await_repair(name)
        await self.attack.regain(hit)

    async def _await_repair(self, name: str) -> None:
        scrub = ScrubWatch(running=self.cluster.nodes[name].running)

        async def repaired() -> bool:
            code, status = await self.cluster.ask(name, "/v1/status")
            if code == 200:
                scrub.see(status)
            return code == 200 and scrub.scrubbed and not unrepaired(status)

        await supervise(self.cluster, name, repaired, what=f"{name} has repaired its files")


class BitFlip(Damage):
    name = "bit-flip"
    harms = (Harm.FLIPPED_BIT,)


class BadPage(Damage):
    name = "bad-page"
    harms = (Harm.ZEROED_SECTOR, Harm.ZEROED_PAGE, Harm.MISDIRECTED_WRITE, Harm.LOST_WRITE)


class OnDisk(Nemesis):
    """Base class of the faults that need a separate disk for each node."""

    def lacking(self) -> str | None:
        return disk.lacking()

    def prepare(self) -> str | None:
        return self.attack.machine.want_disks()

    def disk(self, name: str) -> disk.Disk:
        return self.attack.machine.disks[name]

    def with_disks(self) -> list[str]:
        return [name for name in self.cluster.running if name in self.attack.machine.disks]


class DiskFull(OnDisk):
    """Fills a node's disk to one of several levels, then frees the space."""

    name = "disk-full"
    seconds = (3.0, 8.0)
    takes_nodes = True

    def __init__(self, attack: Attack) -> None:
        super().__init__(attack)
        self._full: list[str] = []

    async def inject(self) -> object:
        self._full = self.attack.pick(1, self.with_disks())
        return self._fill(self.rng.choice(FULL_BYTES))

    async def inject_on(self, name: str) -> object:
        self._full = [name] if name in self.with_disks() else []
        return self._fill(self.rng.choice(FULL_BYTES))

    def _fill(self, leave: int) -> object:
        for name in self._full:
            self.cluster.nodes[name].wanted = leave > 0  # the process exits if a commit finds no space
            try:
                self.disk(name).fill(leave)
            except OSError:
                pass  # the file's own metadata took the last blocks; the disk is full anyway
        return [*self._full, leave // MIB] if self._full else None

    async def heal(self) -> None:
        full, self._full = self._full, []
        for name in full:
            self.disk(name).empty()
            if not self.cluster.nodes[name].wanted:
                await self.cluster.kill(name)
                await self.cluster.start(name)
        self.attack.release(full)


class LostWrites(OnDisk):
    """Cuts the power of one node or of all nodes, which discards unsynced writes."""

    name = "lost-writes"
    seconds = (0.0, 3.0)
    takes_nodes = True

    def __init__(self, attack: Attack) -> None:
        super().__init__(attack)
        self._down: list[str] = []

    async def inject(self) -> object:
        everybody = self.with_disks()
        if self.rng.random() < 0.3 and len(everybody) == len(self.cluster.running):
            self._down = self.attack.pick_all(everybody)
        else:
            self._down = self.attack.pick(1, everybody)
        for name in self._down:
            self.cluster.nodes[name].wanted = False  # a node that notices the disk failure exits on its own
            self.disk(name).cut_power()
        await self.cluster.kill(*self._down)
        return self._down or None

    async def heal(self) -> None:
        down, self._down = self._down, []
        for name in down:
            await asyncio.to_thread(self._remount, name)
        await self.cluster.start(*down)
        self.attack.release(down)

    def _remount(self, name: str) -> None:
        self.disk(name).unmount()
        self.disk(name).mount()


class Sync(Nemesis):
    """Base class of the fsync faults, which need a library preloaded into the nodes."""

    def lacking(self) -> str | None:
        return preload.lacking()

    def prepare(self) -> str | None:
        return self.attack.machine.want_preload()


class FailedFsync(Sync):
    """After a failed fsync the disk's contents are unknown, so the node must exit. It is then restarted."""

    name = "failed-fsync"
    seconds = (0.5, 3.0)
    takes_nodes = True

    def __init__(self, attack: Attack) -> None:
        super().__init__(attack)
        self._failing: list[str] = []

    async def inject(self) -> object:
        self._failing = self.attack.pick(1, self.attack.machine.preload.nodes)
        for name in self._failing:
            self.cluster.nodes[name].wanted = False
            self.attack.machine.preload.set(name, "sync_fails", 1.0)
        return self._failing or None

    async def heal(self) -> None:
        failing, self._failing = self._failing, []
        preload = self.attack.machine.preload
        for name in failing:
            if preload.get(name, "sync_failed"):
                await self._wait_ended(name)
        await self.cluster.kill(*failing)
        for name in failing:
            preload.set(name, "sync_fails", 0.0)
            preload.set(name, "sync_failed", 0.0)
        await self.cluster.start(*failing)
        self.attack.release(failing)

    async def _wait_ended(self, name: str) -> None:
        async def ended() -> bool:
            return not self.cluster.nodes[name].running

        await until(ended, seconds=END_SECONDS_MAX, what=f"{name} has exited after its failed fsync")


class SlowFsync(Sync):
    name = "slow-fsync"
    seconds = (2.0, 8.0)

    def __init__(self, attack: Attack) -> None:
        super().__init__(attack)
        self._slow: list[str] = []

    async def inject(self) -> object:
        names = self.attack.machine.preload.nodes
        self._slow = names if self.rng.random() < 0.3 else [self.rng.choice(names)]
        return self._delay(self.rng.choice((0.01, 0.05, 0.3, 1.0, 3.0)))

    async def inject_on(self, name: str) -> object:
        self._slow = [name] if name in self.attack.machine.preload.nodes else []
        return self._delay(self.rng.choice((0.3, 1.0, 3.0))) if self._slow else None

    def _delay(self, seconds: float) -> object:
        for name in self._slow:
            self.attack.machine.preload.set(name, "sync_seconds", seconds)
        return [self._slow, seconds]

    async def heal(self) -> None:
        slow, self._slow = self._slow, []
        for name in slow:
            self.attack.machine.preload.set(name, "sync_seconds", 0.0)


class Stall(Sync):
    """Syncs of some of a node's files hang."""

    seconds = (2.0, 8.0)
    takes_nodes = True
    field = "?"  # of the preloaded library

    def __init__(self, attack: Attack) -> None:
        super().__init__(attack)
        self._stalled: list[str] = []

    async def inject(self) -> object:
        picked = self.attack.pick(1, self.attack.machine.preload.nodes)
        return await self.inject_on(picked[0]) if picked else None

    async def inject_on(self, name: str) -> object:
        if name not in self.attack.machine.preload.nodes:
            return None
        self._stalled = [name]
        self.attack.machine.preload.set(name, self.field, 1.0)
        return [name]

    async def heal(self) -> None:
        stalled, self._stalled = self._stalled, []
        for name in stalled:
            self.attack.machine.preload.set(name, self.field, 0.0)
        self.attack.release(stalled)


class StallLog(Stall):
    name, field = "stall-log", "stall_log"


class StallState(Stall):
    name, field = "stall-state", "stall_state"


async def start_or_replace(cluster: Cluster, name: str) -> None:
    """Start a node that has lost data.

    A node with damaged files replaces its former member automatically. A node with an empty disk has lost its identity,
    so the member is removed first, as an operator would do.
    """
    if not cluster.nodes[name].data.exists():
        await cluster.remove_member(name)

    async def ready() -> bool:
        return (await cluster.ask(name, "/readyz"))[0] == 200

    await supervise(cluster, name, ready, what=f"{name} has started")


async def supervise(cluster: Cluster, name: str, done: Callable[[], Awaitable[bool]], *, what: str) -> None:
    """Start the node whenever it is down, as systemd would, until `done`. Raises ClusterError."""
    node, crashes = cluster.nodes[name], 0

    async def start() -> None:
        await cluster.kill(name)
        await cluster.start(name)
        node.wanted = False  # it may exit on its own

    async def is_over() -> bool:
        nonlocal crashes
        if not node.running:
            code = await node.ended()
            crashes += code != os.EX_TEMPFAIL  # another fault may keep it from reaching the cluster
            if code == REFUSED_EXIT_CODE or crashes > CRASHES_MAX:
                raise ClusterError(f"{name} exited with {code} after losing data: {node.last_words()}")
            await start()
        return await done()

    if not node.running:
        await start()
    await until(is_over, seconds=WHOLE_SECONDS_MAX, what=what)
    node.wanted = True

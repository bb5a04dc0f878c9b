"""Disk faults: slow, stalled, full, failing, corrupt and wiped disks.

Unsynced writes are lost by the kill faults in processes.py. Old disk images are restored in copies.py and
rollbacks.py.
"""

import asyncio
import errno
from functools import partial

from jepsen.memory.environment import MemoryEnvironment
from jepsen.memory.journal import MemoryFiles
from jepsen.memory.stores import MemoryDisk
from jepsen.sim.cluster import Forget, until
from jepsen.sim.convergence import WHOLE_SECONDS_MAX
from jepsen.sim.faults.base import Fault
from jepsen.sim.faults.pages import damage_page
from jepsen.sim.node import SimNode
from kvstore.base.errors import StorageFault

FLIPS_MAX = 8
AGE_SECONDS_MAX = 3.0  # age of the older version that a page reverts to


class SlowDisk(Fault):
    name = "slow-disk"

    async def inject(self) -> object:
        names = self.rng.sample(self.cluster.names, self.rng.randint(1, len(self.cluster.names)))
        seconds = self.rng.choice((0.05, 0.2, 0.5))
        for name in names:
            self.cluster.machines[name].disk_seconds = (seconds / 10, seconds)
        return [names, seconds]

    async def inject_on(self, name: str) -> object:
        seconds = self.rng.choice((0.2, 0.5, 3.0))
        self.cluster.machines[name].disk_seconds = (seconds / 10, seconds)
        return [name, seconds]

    async def heal(self) -> None:
        for machine in self.cluster.machines.values():
            machine.disk_seconds = self.cluster.swarm.disk_seconds


class Stall(Fault):
    """Commits to some of a node's files hang, also after a restart."""

    seconds = (2.0, 8.0)

    def files(self, disk: MemoryDisk) -> list[MemoryEnvironment | MemoryFiles]:
        raise NotImplementedError

    async def inject(self) -> object:
        return await self.inject_on(self.targets[0]) if self.pick() else None

    async def inject_on(self, name: str) -> object:
        self.targets, disk = [name], self.cluster.machines[name].disk
        disk.stalled += self.files(disk)
        return [name]

    async def heal(self) -> None:
        for name in self.targets:
            self.cluster.machines[name].disk.stalled.clear()
        self.release()


class StallLog(Stall):
    name = "stall-log"

    def files(self, disk: MemoryDisk) -> list[MemoryEnvironment | MemoryFiles]:
        return [disk.log_files, disk.log_env]


class StallState(Stall):
    name = "stall-state"

    def files(self, disk: MemoryDisk) -> list[MemoryEnvironment | MemoryFiles]:
        return [disk.state_env]


class DiskFull(Fault):
    """Nearly fills the disk of one node or all nodes, so that writes are rejected."""

    name = "disk-full"
    seconds = (2.0, 8.0)

    async def inject(self) -> object:
        names = self.cluster.names if self.rng.random() < 0.2 else [self.rng.choice(self.cluster.names)]
        for name in names:
            self.cluster.machines[name].full = True
        return names

    async def inject_on(self, name: str) -> object:
        self.cluster.machines[name].full = True
        return [name]

    async def heal(self) -> None:
        for machine in self.cluster.machines.values():
            machine.full = False


class Ending(Fault):
    """A fault after which the node must exit. It is then restarted."""

    text = "?"

    async def inject(self) -> object:
        for name in self.pick(1, self.cluster.serving):
            machine = self.cluster.machines[name]
            machine.may_end = True
            machine.disk.failure = StorageFault(self.text)
        return list(self.targets) or None

    async def heal(self) -> None:
        for name in self.targets:
            machine = self.cluster.machines[name]
            machine.disk.failure = None
            self.cluster.kill(name)
            machine.may_end = False
            self.cluster.start(name)
        self.release()


class NoRoom(Ending):
    name = "disk-over-full"
    text = f"the commit failed: {errno.errorcode[errno.ENOSPC]}"


class FailedFsync(Ending):
    """After a failed fsync the disk's contents are unknown, so the node must exit. It is then restarted."""

    name = "failed-fsync"
    text = f"the sync failed: {errno.errorcode[errno.EIO]}"


class Loss(Fault):
    """Stops a node and destroys data. If it cannot recover, it rejoins empty under the same name."""

    forget = Forget.NEVER

    async def inject(self) -> object:
        name = self.lose()
        if name is None:
            return None
        self.cluster.kill(name)
        return [name, self.damage(name)]

    async def heal(self) -> None:
        for name in list(self.targets):
            await self.cluster.start_until_it_serves(name, forget=self.forget)
            await self.attack.regain(name)
        self.release()

    def damage(self, name: str) -> object:
        """Destroy data on a stopped node and return details for the history."""
        raise NotImplementedError


class Wipe(Loss):
    """Erases the disk. The node rejoins with a new identity under the same name."""

    name = "wipe"
    seconds = (0.5, 3.0)
    forget = Forget.AT_ONCE

    def damage(self, name: str) -> object:
        self.cluster.machines[name].wipe()
        return "all"


class BitFlip(Loss):
    name = "bit-flip"
    seconds = (0.0, 2.0)

    def damage(self, name: str) -> object:
        self.attack.damage(name)
        disk = self.cluster.machines[name].disk
        which = self.rng.choice(("log", "state"))
        env = disk.log_env if which == "log" else disk.state_env
        keys = env.current.keys
        chosen = self.rng.sample(keys, min(len(keys), self.rng.randint(1, FLIPS_MAX)))
        for key in chosen:
            env.flip(key, self.rng.randrange(len(env.current.data[key])))
        return [which, [key.hex() for key in chosen]]


class BadPage(Fault):
    """A few adjacent records of a running or killed node change without an error. The node must repair that itself."""

    name = "bad-page"
    seconds = (0.0, 2.0)
    _scrubbing: tuple[SimNode | None, int] = (None, 0)  # the node at the time of the damage, and its passes until then

    async def inject(self) -> object:
        name = self.lose()
        if name is None:
            return None
        self.attack.damage(name)
        machine = self.cluster.machines[name]
        which = self.rng.choice(("log", "state", "state"))
        env = machine.disk.log_env if which == "log" else machine.disk.state_env
        earlier = dict(env.current.data)
        await asyncio.sleep(self.rng.uniform(0.0, AGE_SECONDS_MAX))
        if self.rng.random() < 0.3 or not machine.serves:
            self.cluster.kill(name)
        if machine.node is not None:
            self._scrubbing = machine.node, machine.node.multiraft.environment.disk_health.scrub_passes
        effect, keys = damage_page(env, earlier, self.rng)
        return [name, "running" if machine.running else "killed", which, effect, [key.hex() for key in keys]]

    async def heal(self) -> None:
        for name in list(self.targets):
            await until(partial(self._unrepaired, name), seconds=WHOLE_SECONDS_MAX)
            await self.attack.regain(name)
        self.release()

    def _unrepaired(self, name: str) -> str | None:
        self.cluster.check()
        self.cluster.start(name)
        machine = self.cluster.machines[name]
        if machine.node is None or not machine.serves:
            return f"{name} does not start after its damage"
        health, (node, passes) = machine.node.multiraft.environment.disk_health, self._scrubbing
        if health.scrub_passes < (passes + 2 if machine.node is node else 1):  # one may have been in flight
            return f"{name} has not finished a scrub since its damage"
        return next((f"{name} has not repaired {finding}" for finding in health.unrepaired()), None)


FAULTS: tuple[type[Fault], ...] = (
    SlowDisk,
    DiskFull,
    NoRoom,
    FailedFsync,
    Wipe,
    BitFlip,
    BadPage,
    StallLog,
    StallState,
)

"""Adds nodes and removes them permanently."""

import asyncio
import contextlib

from jepsen.sim.cluster import Forget, SimulationError, until
from jepsen.sim.faults.administration import Administration
from jepsen.sim.faults.base import Fault

NODES_MAX = 7
JOIN_SECONDS_MAX = 60.0
DEAD_AFTER_SECONDS = 3.0
DEAD_AFTER = "dead_after_seconds"
SETTINGS_MAX = 20


class Membership(Fault):
    """A node joins, and later one that is not needed for a quorum is removed permanently."""

    name = "membership"
    seconds = (2.0, 10.0)

    async def inject(self) -> object:
        """Removing the node loses its replicas, so no other data loss is allowed while it is a member."""
        if len(self.cluster.names) >= NODES_MAX or not self.attack.may_lose():
            return None
        joined = self.cluster.join()
        self.attack.losing[joined] = None
        self.targets = [joined]
        await self.joined(joined)
        return joined

    async def joined(self, name: str) -> None:
        """Wait a bounded time for the join, which may be rejected. Once the node serves, it must not exit."""
        machine = self.cluster.machines[name]
        with contextlib.suppress(SimulationError):
            await until(lambda: None if machine.serves or not machine.running else name, seconds=JOIN_SECONDS_MAX)
        if machine.serves and machine.disk.failure is None:  # otherwise another fault may make it exit
            machine.may_end = False

    async def heal(self) -> None:
        for name in self.targets:
            self.cluster.retire(name)
            await self.cluster.remove_member(name, unknown_is_fine=True)
            await self.attack.regain(name)
        self.release()


class KillForever(Administration, Membership):
    """The cluster must rebuild the dead node's replicas by itself. Only sometimes is the member removed explicitly."""

    name = "kill-for-ever"
    seconds = (1.0, 6.0)

    async def inject(self) -> object:
        if len(self.cluster.names) >= NODES_MAX or not self.attack.may_lose():
            return None
        for _ in range(SETTINGS_MAX):
            said = await self.ask(lambda node: node.admin.placement.set_settings({DEAD_AFTER: DEAD_AFTER_SECONDS}))
            if said == "done":
                break
            await asyncio.sleep(0.5)
        else:
            return None
        name = self.lose()
        if name is None:
            return None
        self.cluster.retire(name)
        return name

    async def heal(self) -> None:
        for name in self.targets:
            newcomer = self.cluster.join()
            await self.cluster.start_until_it_serves(newcomer, forget=Forget.NEVER)
            removed = self.rng.random() < 0.5
            if removed:
                await self.cluster.remove_member(name)
            await self.attack.regain(name)
            if not removed and self.rng.random() < 0.5:
                await self.cluster.remove_member(name)
        self.release()


FAULTS: tuple[type[Fault], ...] = (Membership, KillForever)

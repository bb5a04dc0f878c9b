"""One node's directory is rolled back, copied or emptied. The other nodes hold every write, so none may be lost.

rollbacks.py has the faults that can lose writes.
"""

import asyncio
import dataclasses
from functools import partial

from jepsen.sim.cluster import POLL_SECONDS, Forget, SimCluster, SimulationError, until
from jepsen.sim.convergence import too_much
from jepsen.sim.faults.base import Fault
from jepsen.sim.faults.disks import Loss
from jepsen.sim.images import Image
from jepsen.sim.machine import Machine
from jepsen.sim.ranges import Broken
from jepsen.sim.verdicts import alarm
from kvstore.base.errors import StartRefused

AGE_SECONDS_MAX = 4.0  # of a copy
CATCH_UP_SECONDS_MAX = 10.0
FIRST_START_SECONDS = 2.0
RESTART_SECONDS_MAX = 5.0  # for which the original is down


class OfOneNode(Fault):
    """The node must stay the member that it was, with the files that it had."""

    _before = ("", 0)  # its id, and the directories that it has set aside

    def reserve(self) -> Machine | None:
        name = self.lose([name for name in self.cluster.serving if not self.cluster.machines[name].damaged])
        if name is None:
            return None
        machine = self.cluster.machines[name]
        self._before = machine.node_id, machine.set_aside
        return machine

    async def heal(self) -> None:
        for name in list(self.targets):
            await self.attack.regain(name)
            machine = self.cluster.machines[name]
            if (machine.node_id, machine.set_aside) != self._before:
                raise Broken("displaced", f"{name} has set its intact files aside after the fault {self.name}")
        self.release()


class RollbackOne(OfOneNode):
    """The node returns only once the others have all that it has forgotten, its votes included. That excludes the
    cases in which Raft cannot keep acknowledged writes (docs/node-reference.md), and leaves them to rollbacks.py."""

    name = "rollback-one"
    seconds = (0.0, 1.0)

    async def inject(self) -> object:
        if (machine := self.reserve()) is None:
            return None
        image = machine.image()
        await asyncio.sleep(self.rng.uniform(0.0, AGE_SECONDS_MAX))
        self.cluster.kill(machine.name)
        floors: dict[int, int] = {}
        try:
            await until(lambda: _depends_on(self.cluster, machine.name, floors), seconds=CATCH_UP_SECONDS_MAX)
        except SimulationError as error:
            self.took_effect = False
            return [machine.name, f"not rolled back: {error}"]
        machine.restore(image)
        machine.damaged = True  # it reports the entries that it has lost
        return [machine.name]


def _depends_on(cluster: SimCluster, absent: str, floors: dict[int, int]) -> str | None:
    """Why the other nodes may still need what the absent one has promised, or None."""
    if away := [name for name in cluster.names if name != absent and not cluster.machines[name].serves]:
        return f"{away[0]} is not serving"
    replicas = [replica for _, replica in cluster.replicas()]
    for replica in replicas:
        leader = next((one for one in replicas if one.group == replica.group and one.is_leader), None)
        if leader is None or leader.raw.term != replica.raw.term or leader.raw.conf_state.voters_outgoing:
            return f"shard {replica.group} is changing its leader or its replicas"
        if replica.raw.commit < floors.setdefault(replica.group, leader.raw.status().last_index):
            return f"a replica of shard {replica.group} has not caught up"
    return too_much(cluster)


class Clone(OfOneNode):
    """The copy starts at another address, and again whenever it exits. The original may restart meanwhile.

    A usable copy that first starts while its original cannot answer looks like a move (docs/node-reference.md), so its
    first start gets a calm cluster. A copy without a log may start at any time.
    """

    name = "clone"
    seconds = (0.5, 4.0)
    _copy: Machine | None = None

    async def inject(self) -> object:
        if (original := self.reserve()) is None:
            return None
        kind, restarts = self.rng.choice(("intact", "intact", "torn", "torn", "no log")), self.rng.random() < 0.7
        image = await (self._torn(original) if kind == "torn" else self._aged(original))
        copy = self._copy = self.cluster.beside(original)
        copy.restore(image)
        supervise = partial(self._supervise, copy, self.rng.choice((0.1, 1.0)))
        if kind == "no log":
            copy.disk.log_env.wipe()
            copy.disk.log_files.wipe()
        if kind == "no log" and "kill-for-ever" not in self.cluster.swarm.nemeses:  # that gives up on members early
            self.repeat(supervise)
        else:
            async with self.attack.calm():
                await self.attack.recovered(original.name)
                self.repeat(supervise)
                await asyncio.sleep(FIRST_START_SECONDS)
                await until(partial(self._unnamed, original, copy), seconds=FIRST_START_SECONDS)
        if restarts:
            await asyncio.sleep(self.rng.uniform(0.0, 1.0))
            await self.cluster.stop(original.name)
            await asyncio.sleep(self.rng.uniform(0.0, RESTART_SECONDS_MAX))
            self.cluster.start(original.name)
        return [original.name, kind, "the original restarts" if restarts else "the original keeps running"]

    def _unnamed(self, original: Machine, copy: Machine) -> str | None:
        said = alarm(self.cluster) or "the verdict is healthy"
        return None if original.address in said and copy.address in said else f"beside a copy of {copy.name}, {said}"

    async def _supervise(self, copy: Machine, seconds: float) -> None:
        if not copy.running:
            self.cluster.boot(copy)
        elif (error := copy.exit) is not None:
            if not isinstance(error, StartRefused):
                self.cluster.crashed(f"the copy of {copy.name} exited unexpectedly: {error!r}")
            self.cluster.crash(copy)
        elif copy.serves or copy.set_aside:
            self.cluster.crashed(f"a copy of {copy.name} {'has replaced it' if copy.set_aside else 'runs beside it'}")
            self.cluster.crash(copy)
            self.stop_repeating()
        await asyncio.sleep(seconds)

    async def _aged(self, original: Machine) -> Image:
        image = original.image()
        await asyncio.sleep(self.rng.choice((0.0, self.rng.uniform(0.0, AGE_SECONDS_MAX))))
        return image

    async def _torn(self, original: Machine) -> Image:
        """One file is older than the others, as after `cp` or `rsync`."""
        file, early = self.rng.choice(("log", "journal", "state")), original.image()
        await asyncio.sleep(self.rng.uniform(0.5, AGE_SECONDS_MAX))
        return dataclasses.replace(original.image(), **{file: getattr(early, file)})

    async def heal(self) -> None:
        """The original must recover while the copy still runs, and again without it."""
        for name in self.targets:
            await self.attack.recovered(name)
        self.stop_repeating()
        if self._copy is not None:
            self.cluster.crash(self._copy)
        await super().heal()


class Empty(Loss):
    """As `wipe`, but the node is first restarted with its usual flags, while its former member still exists."""

    name = "empty"
    seconds = (0.0, 0.0)
    forget = Forget.AT_ONCE

    async def inject(self) -> object:
        name = self.lose(self.cluster.serving)
        if name is None:
            return None
        machine, loop = self.cluster.machines[name], self.cluster.loop
        self.cluster.kill(name)
        machine.wipe()
        await asyncio.sleep(self.rng.choice((0.0, self.rng.uniform(0.0, RESTART_SECONDS_MAX))))
        machine.may_be_refused, until_time = True, loop.time() + self.rng.uniform(1.0, RESTART_SECONDS_MAX)
        while loop.time() < until_time:
            self.cluster.start(name)
            await asyncio.sleep(POLL_SECONDS * 10)
            if machine.serves:
                raise Broken("emptied", f"{name} serves from an empty directory, although nobody removed its member")
        self.cluster.kill(name)
        machine.may_be_refused = False
        return [name]


FAULTS: tuple[type[Fault], ...] = (RollbackOne, Clone, Empty)

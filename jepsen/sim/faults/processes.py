"""Process faults: kills, pauses, restarts and clock jumps."""

import asyncio

from jepsen.faults.permanent import CLOCK_OFFSETS_SECONDS
from jepsen.sim.faults.base import Fault


class Kill(Fault):
    """SIGKILL, followed by a delayed or often immediate restart."""

    name = "kill"

    async def inject(self) -> object:
        leader = self.some_leader() if self.rng.random() < 0.5 else None
        names = self.pick(1, None if leader is None else [leader])
        self.cluster.kill(*names)
        return list(names) or None

    async def inject_on(self, name: str) -> object:
        self.targets = [name]
        self.cluster.kill(name)
        return [name]

    async def heal(self) -> None:
        self.stop_repeating()
        self.cluster.start(*self.targets)
        self.release()


class KillOften(Kill):
    """Kills a minority repeatedly, restarting it immediately."""

    name = "kill-often"
    seconds = (0.0, 0.1)

    async def inject(self) -> object:
        names = list(self.pick(2))
        for _ in range(self.rng.randint(2, 6)):
            self.cluster.kill(*names)
            await asyncio.sleep(self.rng.uniform(0.0, 0.1))
            self.cluster.start(*names)
            await asyncio.sleep(self.rng.uniform(0.05, 1.5))
        return names or None

    async def inject_on(self, name: str) -> object:
        self.targets, seconds = [name], self.rng.choice((1.5, 4.0, 8.0))

        async def cycle() -> None:
            self.cluster.kill(name)
            await asyncio.sleep(self.rng.uniform(0.0, 1.0))
            self.cluster.start(name)
            await asyncio.sleep(seconds)

        self.repeat(cycle)
        return [name, seconds]


class KillAll(Fault):
    name = "kill-all"
    seconds = (0.0, 1.0)

    async def inject(self) -> object:
        self.cluster.kill(*self.cluster.names)
        return self.cluster.names

    async def heal(self) -> None:
        names = self.rng.sample(self.cluster.names, len(self.cluster.names))
        for name in names:
            if name not in self.attack.busy:
                self.cluster.start(name)
                await asyncio.sleep(self.rng.choice((0.0, 0.0, self.rng.uniform(0.0, 1.0))))


class Pause(Fault):
    name = "pause"

    async def inject(self) -> object:
        leader = self.some_leader() if self.rng.random() < 0.7 else None
        names = self.pick(1, None if leader is None else [leader])
        for name in names:
            self.cluster.pause(name)
        return list(names) or None

    async def inject_on(self, name: str) -> object:
        self.targets = [name]
        self.cluster.pause(name)
        return [name]

    async def heal(self) -> None:
        for name in self.targets:
            self.cluster.resume(name)
        self.release()


class Restart(Fault):
    """A graceful restart that transfers leaderships first."""

    name = "restart"
    seconds = (0.0, 2.0)

    async def inject(self) -> object:
        names = [name for name in self.pick(1) if self.cluster.machines[name].serves]
        for name in names:
            await self.cluster.stop(name)
        return names or None

    async def heal(self) -> None:
        self.cluster.start(*self.targets)
        self.release()


class Clock(Fault):
    """A wall clock jump, which is sometimes never corrected."""

    name = "clock"

    async def inject(self) -> object:
        machine = self.cluster.machines[self.rng.choice(self.cluster.names)]
        machine.clock.offset_ms += self.rng.choice((-3_600_000, -2_000, -100, 100, 2_000, 3_600_000))
        return [machine.name, machine.clock.offset_ms]

    async def inject_on(self, name: str) -> object:
        clock = self.cluster.machines[name].clock
        clock.offset_ms = self.rng.choice(CLOCK_OFFSETS_SECONDS) * 1_000
        return [name, clock.offset_ms]

    async def heal(self) -> None:
        for machine in self.cluster.machines.values():
            if self.rng.random() < 0.7:
                machine.clock.offset_ms = 0


FAULTS: tuple[type[Fault], ...] = (Kill, KillOften, KillAll, Pause, Restart, Clock)

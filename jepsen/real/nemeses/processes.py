"""Process faults: kills, pauses, restarts and clock skew."""

import asyncio
import signal
import time

from jepsen.faults.permanent import CLOCK_OFFSETS_SECONDS
from jepsen.real import preload
from jepsen.real.cluster import ClusterError
from jepsen.real.nemeses.base import Attack, Nemesis

KILL_LOOPS_MAX = 3
STROBE_SECONDS = 2.0


class Kill(Nemesis):
    """SIGKILL of a minority. The nodes are restarted afterwards, and sometimes killed again during startup."""

    name = "kill"
    takes_nodes = True

    def __init__(self, attack: Attack) -> None:
        super().__init__(attack)
        self._down: list[str] = []

    async def inject(self) -> object:
        self._down = self.attack.pick(self.rng.randint(1, 2))
        await self.cluster.kill(*self._down)
        return self._down or None

    async def inject_on(self, name: str) -> object:
        self._down = [name]
        await self.cluster.kill(name)
        return [name]

    async def heal(self) -> None:
        down, self._down = self._down, []
        for name in down:
            for _ in range(self.rng.choice((0, 0, 0, KILL_LOOPS_MAX))):
                await self.cluster.start(name)
                await asyncio.sleep(self.rng.uniform(0.05, 0.8))
                await self.cluster.kill(name)
            await self.cluster.start(name)
        self.attack.release(down)


class KillAll(Nemesis):
    name = "kill-all"
    seconds = (0.0, 2.0)
    takes_nodes = True
    alone = True

    def __init__(self, attack: Attack) -> None:
        super().__init__(attack)
        self._down: list[str] = []

    async def inject(self) -> object:
        self._down = self.attack.pick_all(list(self.cluster.running))
        await self.cluster.kill(*self._down)
        return self._down or None

    async def heal(self) -> None:
        down, self._down = self._down, []
        await self.cluster.start(*down)
        self.attack.release(down)
        if down:
            await self.cluster.wait_ready()


class Pause(Nemesis):
    """SIGSTOP of a minority, for 0.5 to 10 election timeouts."""

    name = "pause"
    seconds = (0.5, 10.0)
    takes_nodes = True

    def __init__(self, attack: Attack) -> None:
        super().__init__(attack)
        self._paused: list[str] = []

    async def inject(self) -> object:
        self._paused = self.attack.pick(1)
        self.cluster.pause(*self._paused)
        return self._paused or None

    async def inject_on(self, name: str) -> object:
        self._paused = [name]
        self.cluster.pause(name)
        return [name]

    async def heal(self) -> None:
        paused, self._paused = self._paused, []
        self.cluster.resume(*paused)
        self.attack.release(paused)


class Restart(Nemesis):
    """A graceful rolling restart of all nodes."""

    name = "restart"
    seconds = (0.0, 0.0)
    takes_nodes = True
    alone = True

    async def inject(self) -> object:
        done = []
        for name in list(self.cluster.running):
            if self.attack.busy:
                break
            if name not in self.cluster.nodes:
                continue  # removed while earlier nodes were restarting
            self.attack.busy.add(name)
            try:
                code = await self.cluster.stop(name)
                if code not in (0, -signal.SIGTERM):  # early in startup, a node has no SIGTERM handler yet
                    raise ClusterError(f"{name} exited with {code} during a graceful stop")
                await self.cluster.start(name)
                await self.cluster.wait_ready()
            finally:
                self.attack.release([name])
            done.append(name)
        return done or None


class Clock(Nemesis):
    """Makes a node's wall clock jump by up to an hour either way, drift, or jump back and forth (strobe)."""

    name = "clock"
    seconds = (1.0, 6.0)

    def lacking(self) -> str | None:
        return preload.lacking()

    def prepare(self) -> str | None:
        return self.attack.machine.want_preload()

    async def inject(self) -> object:
        clocks = self.attack.machine.preload
        name = self.rng.choice(clocks.nodes)
        how = self.rng.choice(("jump", "jump", "drift", "strobe"))
        if how == "jump":
            offset = self.rng.choice((-3600.0, -60.0, -2.0, -0.1, 0.1, 2.0, 60.0, 3600.0))
            clocks.set(name, "clock_offset", offset)
            return [name, how, offset]
        if how == "drift":
            drift = self.rng.choice((-0.5, -0.05, 0.05, 0.5, 5.0))
            clocks.set(name, "drift_from", time.time())
            clocks.set(name, "clock_drift", drift)
            return [name, how, drift]
        until = time.monotonic() + STROBE_SECONDS
        while time.monotonic() < until:
            clocks.set(name, "clock_offset", self.rng.choice((-0.2, 0.2)))
            await asyncio.sleep(self.rng.uniform(0.001, 0.05))
        return [name, how]

    async def inject_on(self, name: str) -> object:
        clocks, offset = self.attack.machine.preload, self.rng.choice(CLOCK_OFFSETS_SECONDS)
        if name not in clocks.nodes:
            return None
        clocks.set(name, "clock_offset", offset)
        return [name, "jump", offset]

    async def heal(self) -> None:
        """Stop the drift, but sometimes keep the offset: a real clock may never be corrected."""
        clocks = self.attack.machine.preload
        for name in clocks.nodes:
            clocks.set(name, "clock_drift", 0.0)
            if self.rng.random() < 0.7:
                clocks.set(name, "clock_offset", 0.0)

"""Damages one record of a shard that has no other replica.

It runs after the final reads, in a keyspace of its own, because the other faults assume three replicas.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from jepsen.sim.cluster import Forget, SimulationError, until
from jepsen.sim.faults.administration import Administration, Work
from jepsen.sim.invariants import InvariantChecker
from jepsen.sim.machine import Machine
from jepsen.sim.ranges import Broken
from kvstore.base.errors import KVError
from kvstore.client import Client
from kvstore.storage.keys import DATA

KEYSPACE = "only-copy"
KEYS = tuple(b"only-copy/%d" % number for number in range(5))
SECONDS_MAX = 30.0
REFUSAL_SECONDS = 2.0


class BadRecord(Administration):
    """Only the damaged key may fail, whichever request meets it first, and a put or a delete must heal it."""

    name = "bad-record"

    async def inject(self) -> object:
        if self.attack.aftermath is not None:
            return None
        self.attack.aftermath = self._run
        return KEYSPACE

    async def _run(self, _: InvariantChecker) -> None:
        await self._insist(lambda node: node.admin.keyspaces.create(KEYSPACE, 1))
        try:
            async with self.cluster.client(self.rng, timeout=SECONDS_MAX, keyspace=KEYSPACE) as client:
                await self._damage_and_heal(client)
        except KVError as error:
            raise Broken("only-copy", f"a request that needs no damaged record has failed: {error}") from None
        await self._insist(lambda node: node.admin.keyspaces.delete(KEYSPACE))

    async def _insist(self, work: Work) -> None:
        if (said := await self.ask(work)) != "done":
            raise SimulationError(f"cannot create or delete the keyspace {KEYSPACE}: {said}")

    async def _damage_and_heal(self, client: Client) -> None:
        rng, expected = self.rng, dict[bytes, bytes | None](dict.fromkeys(KEYS, b"old"))
        for key in KEYS:
            await client.put(key, b"old")
        damaged = rng.choice(KEYS)
        machine = await self._flip(damaged)
        requests: tuple[Callable[..., Awaitable[object]], ...] = client.get, client.incr
        for request in rng.sample(requests, rng.randint(0, 2)):
            with contextlib.suppress(KVError):
                answer = await request(damaged, timeout=REFUSAL_SECONDS)
                raise Broken("only-copy", f"a request that needs the damaged record has returned {answer!r}")
        expected[damaged] = value = rng.choice((b"new", None))
        await (client.delete(damaged) if value is None else client.put(damaged, value))
        if rng.random() < 0.5:
            self.cluster.kill(machine.name)
            await self.cluster.start_until_it_serves(machine.name, forget=Forget.NEVER)
        if (found := {key: await client.get(key) for key in KEYS}) != expected:
            raise Broken("only-copy", f"the healed shard holds {found}, not {expected}")

    async def _flip(self, key: bytes) -> Machine:
        """While its node is stopped, so that no cache hides the damage."""

        def stored(wanted: bytes) -> list[tuple[Machine, bytes]]:
            machines = (self.cluster.machines[name] for name in self.cluster.names)
            places = ((one, place) for one in machines for place in one.disk.state_env.current.keys)
            return [(one, place) for one, place in places if place.startswith(DATA) and place.endswith(wanted)]

        await until(lambda: None if stored(KEYS[-1]) else "the keys were not flushed", seconds=2 * SECONDS_MAX)
        machine, place = stored(key)[0]
        await self.cluster.stop(machine.name)
        machine.damaged = True
        machine.disk.state_env.flip(place, -1)
        await self.cluster.start_until_it_serves(machine.name, forget=Forget.NEVER)
        await asyncio.sleep(self.rng.choice((0.0, 0.0, 2 * self.cluster.scrub_seconds)))
        return machine


FAULTS = (BadRecord,)

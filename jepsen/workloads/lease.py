"""Leases with keys in several shards, renewed close to their deadlines and then revoked or abandoned.

A `lease` operation is the whole life of one lease. lease_check.py describes its result.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence

from jepsen.checker.history import History
from jepsen.workloads.base import Judgement, results
from jepsen.workloads.cross_shard import SLOTS, CrossShard
from jepsen.workloads.lease_check import DETACHED, FAILED, GONE, OK, UNKNOWN, Call, check_leases
from jepsen.workloads.recorder import Answer, Op
from kvstore.base.errors import KVError, LeaseNotFound
from kvstore.client import Client

TTL_SECONDS = (1.0, 1.0, 2.0)
CLOSE_SECONDS = (-0.15, 0.05)
"""When, relative to the deadline, a renewal races with the expiry."""
DRAIN_SECONDS_MAX = 30.0
DRAIN_PAUSE_SECONDS = 0.25


class Leases(CrossShard):
    name = "lease"
    promise = "free of early and missed expiry"

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._count = 0

    def next(self) -> Op:
        rng = self.rng
        self._count += 1
        ttl = rng.choice(TTL_SECONDS)
        keys = [f"{self.slot(slot)}/{self._count}" for slot in rng.sample(range(SLOTS), 4)]
        steps: list[tuple[str, object]] = [("attach", key) for key in keys[:3]]
        for _ in range(rng.randrange(3)):
            wait = ttl + rng.uniform(*CLOSE_SECONDS) if rng.random() < 0.6 else rng.uniform(0, ttl)
            steps += [("wait", wait), ("renew", None), ("wait", rng.uniform(0, 0.9 * ttl))]
            steps += [("read", rng.choice(keys[:3])), ("inspect", None)]
        if rng.random() < 0.5:
            steps.append(("wait", ttl + rng.uniform(*CLOSE_SECONDS)))
        steps += rng.sample([("detach", keys[0]), ("attach", keys[3]), ("revoke", None)], rng.randint(1, 3))
        return Op("lease", None, [ttl, [list(step) for step in steps]])

    def final(self) -> Sequence[Op]:
        return [Op("drain")]

    async def apply(self, client: Client, op: Op) -> Answer:
        if op.f == "drain":
            return await self._drain(client)
        ttl, steps = op.value
        began = self.clock()
        lease = await client.grant_lease(ttl)
        renewed = self.clock()
        calls = [Call("grant", None, 0.0, renewed - began, OK)]
        for action, argument in steps:
            if action == "wait":
                await asyncio.sleep(renewed + argument - self.clock())
                continue
            sent = self.clock()
            outcome = await _call(client, lease, action, argument)
            calls.append(Call(action, argument, sent - began, self.clock() - began, outcome))
            if action == "renew" and outcome == OK:
                renewed = self.clock()
            if sum(call.outcome != OK for call in calls) > 1:
                break
        return [ttl, [list(call) for call in calls]]

    async def _drain(self, client: Client) -> Answer:
        """Wait for all leases to end. The checker reports what is left."""
        deadline = self.clock() + DRAIN_SECONDS_MAX
        while True:
            leases = len(await client.leases())
            rows = [(item.key.decode(), item.value.decode()) async for item in client.scan(prefix=f"{self.name}/")]
            if (not leases and all(value == DETACHED for _, value in rows)) or self.clock() > deadline:
                return [leases, rows]
            await asyncio.sleep(DRAIN_PAUSE_SECONDS)

    def judge(self, history: History) -> Judgement:
        lives = results(history, "lease")
        renewals = [call[-1] for _, (_, calls) in lives for call in calls if call[0] == "renew"]
        numbers = {"leases": len(lives), "renewals": renewals.count(OK), "late_renewals": renewals.count(GONE)}
        return self.judgement_of(history, list(check_leases(history)), dict(numbers))


async def _call(client: Client, lease: int, action: str, key: str) -> str:
    actions: dict[str, Callable[[], Awaitable[object]]] = {
        "attach": lambda: client.put(key, "attached", lease=lease),
        "detach": lambda: client.put(key, DETACHED),
        "read": lambda: client.get(key),
        "renew": lambda: client.renew_lease(lease),
        "inspect": lambda: client.lease_info(lease),
        "revoke": lambda: client.revoke_lease(lease),
    }
    try:
        result = await actions[action]()
    except LeaseNotFound:
        return GONE
    except KVError as error:
        return FAILED if error.definite else UNKNOWN
    return GONE if action == "read" and result is None else OK

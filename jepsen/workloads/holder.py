"""A lease holder that records its calls, for lease_check.py."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from jepsen.workloads.lease_check import FAILED, GONE, OK, SHED, UNKNOWN, Call
from kvstore.base.errors import KVError, LeaseNotFound, Overloaded

TTL_SECONDS = 5
RENEW_SECONDS = 1.0
ATTEMPT_SECONDS = 2.0  # within half the TTL, so that a holder whose renewal times out is not late


class Holder:
    """Renews a lease, and takes a new one when it is lost."""

    def __init__(
        self,
        keyspace: str,
        grant: Callable[[int], Awaitable[int]],
        renew: Callable[[int], Awaitable[object]],
        clock: Callable[[], float],
    ) -> None:
        self.keyspace = keyspace
        self.leases: list[list[Call]] = []
        self.ids: list[int] = []  # of `leases`
        self.answered = 0.0  # when the last call that found the lease alive or gone was sent
        self._grant = grant
        self._renew = renew
        self._clock = clock

    async def run(self) -> None:
        while True:
            sent = self._clock()
            try:
                lease = await self._grant(TTL_SECONDS)
            except KVError:
                await asyncio.sleep(RENEW_SECONDS)
                continue
            self.ids.append(lease)
            self.leases.append(calls := [Call("grant", None, sent, self._clock(), OK)])
            while calls[-1].outcome != GONE:
                await asyncio.sleep(calls[-1].sent + RENEW_SECONDS - self._clock())
                sent, outcome = self._clock(), await self._attempt(lease)
                calls.append(Call("renew", None, sent, self._clock(), outcome))
                self.answered = sent if outcome in (OK, GONE) else self.answered

    async def _attempt(self, lease: int) -> str:
        try:
            await self._renew(lease)
        except LeaseNotFound:
            return GONE
        except Overloaded:
            return SHED
        except KVError as error:
            return FAILED if error.definite else UNKNOWN
        return OK

    def report(self, origin: float) -> list[Any]:
        return [
            [
                self.keyspace,
                TTL_SECONDS,
                [[one.action, None, one.sent - origin, one.received - origin, one.outcome] for one in calls],
            ]
            for calls in self.leases
        ]

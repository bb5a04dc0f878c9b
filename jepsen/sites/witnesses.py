"""Watches a site throughout a campaign: whether it serves when it must not, and whether it goes back as a standby.

Invariant: an answer counts against a rule only if that rule held from before the request until after the answer.
"""

import asyncio
import itertools
from collections.abc import Awaitable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NoReturn

import aiohttp

from jepsen.sites.ledger import EMPTY, PROBE, Finding, State, later, shortfall
from jepsen.sites.site import POLL_SECONDS, Site
from jepsen.sites.stored import Stored
from kvstore.base.errors import KVError
from kvstore.base.ids import DEFAULT_KEYSPACE_NAME

PROBE_SECONDS = 0.2  # between the requests of each client
ANSWER_SECONDS = 5.0  # outlasts a node's pause
OWN = "own"  # in a status, in place of a cut's checksum
_KEYS = [first + PROBE.decode() for first in "ahr"]  # in different shards


class Violated(Exception):
    def __init__(self, *findings: Finding) -> None:
        super().__init__(*findings)
        self.findings = findings


@dataclass(frozen=True, eq=False, slots=True)
class Ban:
    reason: str


class Witness:
    """Its coroutines raise Violated."""

    def __init__(self, site: Site, stored: Stored) -> None:
        self._site = site
        self._stored = stored
        self._ban: Ban | None = None
        self._resets = 0
        self.held = EMPTY  # the site must never have less
        self.refusals = 0  # of probes during a ban

    def forbid(self, reason: str) -> None:
        """The site must serve no request that begins from now on."""
        self._ban = Ban(reason)

    def allow(self) -> None:
        self._ban = None

    def reset(self, held: State) -> None:
        """After a promotion or a rollback."""
        self.held, self._resets = held, self._resets + 1

    async def watch(self) -> None:
        """Until cancelled."""
        timeout = aiohttp.ClientTimeout(total=ANSWER_SECONDS)
        async with aiohttp.ClientSession(timeout=timeout) as session, asyncio.TaskGroup() as tasks:
            for name in self._site.cluster.nodes:
                tasks.create_task(self._probe_node(session, name))
            tasks.create_task(self._probe_as_client())
            while not await self._site.exited():
                await self._read_status()
                await asyncio.sleep(POLL_SECONDS)
            raise Violated(("exited", f"on site {self._site.name}, {', '.join(await self._site.exited())} ended"))

    # -- who serves

    async def probe(self, what: str, request: Awaitable[bool]) -> bool:
        ban = self._ban
        is_served = await request
        if ban is not None and ban is self._ban:
            if is_served:
                raise Violated(("two active", f"site {self._site.name} served {what}, although {ban.reason}"))
            self.refusals += 1
        return is_served

    async def _probe_node(self, session: aiohttp.ClientSession, name: str) -> NoReturn:
        async def send(method: str, key: str) -> bool:
            url = f"{self._site.cluster.url(name)}/v1/kv/{DEFAULT_KEYSPACE_NAME}/{key}"
            with suppress(aiohttp.ClientError, TimeoutError):
                async with session.request(method, url) as response:
                    await response.read()
                    return response.ok or response.status == 404
            return False

        requests = zip(itertools.cycle(("GET", "PUT")), itertools.cycle(_KEYS))
        while True:
            method, key = next(requests)
            await self.probe(f"a {method} on {name}", send(method, key))
            await asyncio.sleep(PROBE_SECONDS)

    async def _probe_as_client(self) -> NoReturn:
        """It keeps its connections until it is refused."""

        async def read() -> bool:
            with suppress(KVError):
                await kv.get(_KEYS[0])
                return True
            return False

        while True:
            with suppress(KVError):
                async with self._site.cluster.client(timeout=1.0) as kv:
                    while await self.probe("a Python client's read", read()):  # noqa: ASYNC110
                        await asyncio.sleep(PROBE_SECONDS)
            await asyncio.sleep(PROBE_SECONDS)

    # -- what a standby holds

    async def _read_status(self) -> None:
        resets = self._resets
        for name in self._site.cluster.nodes:
            if (status := await self._site.cluster.get(name, "/v1/standby")) is not None:
                if resets == self._resets:
                    self.see(status)
                return

    def see(self, status: Mapping[str, Any]) -> None:
        """The status only names the cuts that are applied or begun. Their files say how old they are."""
        cuts = [row["cut"] for row in status["keyspaces"] if row["cut"]] if status["role"] == "standby" else []
        for cut, field in itertools.product(cuts, ("checksum", "target")):
            if cut.get(field, OWN) == OWN:
                continue
            took = f"site {self._site.name} took a cut of series {cut['series']}"
            if (state := self._stored.state(cut[field])) is None:
                raise Violated(("not a cut", f"{took} that the archive lacks"))
            if lack := shortfall(state, self.held):
                raise Violated(("went back", f"{took} that is older than what it held: {lack}"))
            if field == "checksum":
                self.held = later(self.held, state)

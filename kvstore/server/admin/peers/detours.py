"""Sends peer requests around a cut link, through a member that reaches both of its ends.

Whether a node can be reached is the forwarder's judgement, as for reads and writes (router/forward). A request that
has to wait makes the forwarder test the link.

Invariant: a request is relayed at most once, and only to the address of a live member.
Invariant: a request that may have taken effect is never repeated here.
"""

import asyncio
from typing import Any

from kvstore.base.errors import Invalid, Overloaded, Unavailable
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.peer_api import NoAnswer, PeerClient
from kvstore.server.admin.peers.rpc import AdminCall
from kvstore.server.meta.member_status import Gossip
from kvstore.server.replica.environment import Environment
from kvstore.server.router.forward import OPEN_SECONDS, Forwarder

PROBE_SECONDS = 0.25  # a request that has waited this long has its link tested
VERDICT_SECONDS = PROBE_SECONDS + OPEN_SECONDS + 0.5  # leaves `at_leader` time for another attempt
RELAYED_MAX = 256  # requests in flight for other nodes; each holds two connections


class Detours:
    def __init__(self, environment: Environment, peers: PeerClient, forwarder: Forwarder, gossip: Gossip) -> None:
        self._environment = environment
        self._peers = peers
        self._forwarder = forwarder
        self._gossip = gossip
        self._relayed = 0
        self.handlers = [calls.relay.handled_by(self._relay_here)]

    async def deliver(self, address: str, call: AdminCall[Any], seconds: float) -> dict[str, Any]:
        """Raises KVError, like `PeerClient.ask`."""
        name, loop = call.operation.name, asyncio.get_running_loop()
        if self._forwarder.reaches(address) or (via := self._via(address)) is None:
            began = loop.time()
            try:
                return await self._ask_directly(address, call, seconds)
            except NoAnswer as error:
                seconds -= (loop.time() - began) / self._environment.config.timeout_scale
                is_repeatable = error.definite or not call.operation.effect
                if not is_repeatable or seconds <= 0 or (via := self._via(address)) is None:
                    raise
        relay = calls.relay(address=address, name=name, arguments=call.arguments, seconds=seconds)
        return await self._peers.ask(via, relay.operation.name, relay.arguments, seconds)

    async def _ask_directly(self, address: str, call: AdminCall[Any], seconds: float) -> dict[str, Any]:
        """Gives up early if the link was already cut. A node that falls silent later may only be busy with the call."""
        loop, scale = asyncio.get_running_loop(), self._environment.config.timeout_scale

        def probe() -> None:
            if address in self._members():
                self._forwarder.probe(address)

        def judge() -> None:
            if not self._forwarder.reaches(address) and self._via(address) is not None:
                wait.reschedule(loop.time())

        timers = loop.call_later(PROBE_SECONDS * scale, probe), loop.call_later(VERDICT_SECONDS * scale, judge)
        try:
            async with asyncio.timeout(None) as wait:
                return await self._peers.ask(address, call.operation.name, call.arguments, seconds)
        except TimeoutError:
            raise NoAnswer(f"no answer from {address}: the link is silent", definite=False) from None
        finally:
            for timer in timers:
                timer.cancel()

    def _members(self) -> list[str]:
        """The addresses of the other live members. Gossip probes indirectly too, so a cut link kills neither end."""
        members = [view.member for view in self._gossip.members()]
        return [one.address for one in members if not one.is_gone and one.node != self._environment.node]

    def _via(self, address: str) -> str | None:
        members = self._members()
        others = [one for one in members if one != address and self._forwarder.reaches(one)]
        return self._environment.rng.choice(others) if others and address in members else None

    async def _relay_here(
        self, *, address: str, name: str, arguments: dict[str, Any], seconds: float
    ) -> dict[str, Any]:
        if name == calls.relay.name or not seconds > 0:
            raise Invalid("a request is relayed only once, and needs a time limit")
        if address not in self._members():
            raise Unavailable(f"no live member is known at {address}")
        if self._relayed >= RELAYED_MAX:
            raise Overloaded(f"{RELAYED_MAX} requests of other nodes are already being relayed")
        self._relayed += 1
        try:
            return await self._peers.ask(address, name, arguments, min(seconds, calls.relay.seconds))
        finally:
            self._relayed -= 1

"""Lists and removes the protections that the members remember (node/requirements). Neither needs a quorum."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from typing import Protocol

from kvstore.base import documents
from kvstore.base.errors import KVError, Unavailable
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.config.security import PROTECTIONS, named, required_by
from kvstore.server.replica.environment import Environment

logger = logging.getLogger(__name__)


class Remembered(Protocol):
    @property
    def required(self) -> tuple[str, ...]: ...
    async def remove_requirement(self, protection: str) -> None: ...


class RequirementAdmin:
    """Implements `service.protocol.Requirements`."""

    def __init__(
        self,
        environment: Environment,
        peers: PeerClient,
        members: Callable[[], Awaitable[list[documents.Member]]],
        remembered: Remembered,
    ) -> None:
        self._environment = environment
        self._peers = peers
        self._members = members
        self._remembered = remembered
        self.handlers = [calls.requirements.handled_by(self._answer_here)]
        configured = {one: float(one in required_by(environment.config)) for one in PROTECTIONS}
        environment.metrics.add_gauge("kvstore_protection_required", lambda: configured)

    async def describe(self) -> documents.Requirements:
        return await self._ask_all(remove="")

    async def remove(self, protection: str) -> documents.Requirements:
        """Only this node must succeed. A member that misses the removal learns of it from the others as it starts."""
        return await self._ask_all(remove=protection)

    async def _ask_all(self, *, remove: str) -> documents.Requirements:
        own = await self._answer_here(node=self._environment.node, remove=remove)

        async def ask(member: documents.Member) -> documents.MemberRequirements:
            answer = own if member["node_id"] == self._environment.node else None
            if answer is None:
                with contextlib.suppress(KVError):
                    call = calls.requirements(node=member["node_id"], remove=remove)
                    answer = await self._peers.admin(member["address"], call)
            return {"name": member["name"], "required": None if answer is None else answer.protections}

        return {"members": await asyncio.gather(*map(ask, await self._members()))}

    async def _answer_here(self, *, node: str, remove: str = "") -> calls.Required:
        if node != self._environment.node:
            raise Unavailable(f"that member's address now belongs to {self._environment.config.name}")
        if remove in PROTECTIONS:
            try:
                await self._remembered.remove_requirement(remove)
            except OSError as error:
                raise Unavailable(f"can't write the MEMBER file: {error.strerror}", definite=False) from None
            logger.warning("an administrator has allowed this node to restart without %s", named([remove]))
        return calls.Required(list(self._remembered.required))

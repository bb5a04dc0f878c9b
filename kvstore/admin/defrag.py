"""Routes a defragmentation request to the member that it names."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from kvstore.admin import calls
from kvstore.admin.peer_api import PeerClient
from kvstore.base.errors import Invalid, NotFound, Unavailable
from kvstore.host.defrag import Defragmenter


class DefragAdmin:
    def __init__(self, name: str, peers: PeerClient, members: Callable[[], Awaitable[list[dict[str, Any]]]]) -> None:
        self._name = name
        self._peers = peers
        self._members = members
        self.local: Defragmenter | None = None
        self.handlers = [calls.defrag.handled_by(self._defragment_here)]

    def attach(self, local: Defragmenter) -> None:
        """Only a node whose stores are files has a defragmenter."""
        self.local = local

    async def defragment(self, name: str) -> dict[str, Any]:
        """Needs no quorum. Raises KVError."""
        if name == self._name:
            return await self._defragment_here(name=name)
        members = [member for member in await self._members() if member["name"] == name]
        if not members:
            raise NotFound(f"there is no member {name}")
        address = next((member["address"] for member in members if member["state"] not in ("dead", "left")), None)
        if address is None:
            raise Unavailable(f"{name} is down")
        try:
            return await self._peers.admin(address, calls.defrag(name=name))
        except Invalid as error:
            raise Invalid(f"{name} must run kvstore 0.3 or later to be defragmented: {error}") from None

    async def _defragment_here(self, *, name: str) -> dict[str, Any]:
        if name != self._name:
            raise Unavailable(f"the address of {name} now belongs to {self._name}")
        if self.local is None:
            raise Unavailable(f"{name} has no files to defragment")
        return await self.local.defragment()
